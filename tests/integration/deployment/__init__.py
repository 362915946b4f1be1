"""The files for Compose, systemd and Kubernetes."""
