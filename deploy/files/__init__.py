"""``gradsum files``: templates for containers, Kubernetes, Slurm, systemd, SkyPilot and Grafana."""
