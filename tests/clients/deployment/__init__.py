"""The packages, the image, Helm, systemd and the node as a process."""
