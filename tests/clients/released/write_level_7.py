"""What feature level 7 added. The nodes store it by themselves, so there is no writer."""

# Each node of a cluster records this mount point in the metadata. No client connects to its listener.
SETTINGS = {"mqtt.listeners.mounted.listen": "127.0.0.1:0", "mqtt.listeners.mounted.mount.point": "fleet/%c/"}
# What a node logs if the metadata lacked its mount points.
RECORDED = "recorded the mount points"
