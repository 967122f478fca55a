"""Stopping paho's network thread."""

from paho.mqtt.client import Client


def stop_loop(client: Client) -> None:
    """As `loop_stop`, which raises AttributeError if the thread ends between its check and its join."""
    if thread := client._thread:
        client._thread_terminate = True
        thread.join()
