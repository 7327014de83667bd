"""``gradsum files``: templates for containers, Kubernetes, Slurm, systemd and Grafana."""
