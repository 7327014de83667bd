# kubectl apply -k kubernetes: the service, with your images and numbers in one place.
resources: [service.yaml]
images:
- name: registry.example/gradsum-server
  newTag: latest
replicas:
- name: gradsum-server
  count: 4
