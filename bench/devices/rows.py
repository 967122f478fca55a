"""Runs the driver (bench/devices-driver) for one fleet, and turns its figures into the table's rows."""

from enum import StrEnum
from shutil import rmtree

from ..harness.context import Context, output, say
from ..harness.setups import binary_of, directory

# The time that a phase may take, not counting its two minutes.
PHASE_LIMIT_S = 1800
# A stop that reaches its deadline leaves work to the next start, so it would seem cheaper than it is.
TIME_FOR_A_WHOLE_STOP = f"mainstem.drain.ms={PHASE_LIMIT_S * 1000}"


class Row(StrEnum):
    CONNECT = "All connect and subscribe, s"
    CONNECT_CPU = "CPU-µs per first connect"
    DEVICE_MEMORY = "Memory per device, bytes"
    PEAK_MEMORY = "Peak resident memory, MB"
    READING_CPU = "CPU-µs per reading"
    COMMAND_P50 = "Latency of a command, p50, ms"
    COMMAND_P99 = "Latency of a command, p99, ms"
    IDLE_CPU = "An idle minute, CPU-ms"
    SCRAPE = "A scrape, ms"
    STOP = "Restart: the node stops, s"
    STOP_CPU = "CPU-µs per device to stop"
    START = "Restart: the node starts, s"
    RETURN = "Restart: all devices return, s"
    RETURN_CPU = "CPU-µs per returning device"


PER_DEVICE = (Row.CONNECT_CPU, Row.DEVICE_MEMORY, Row.READING_CPU, Row.STOP_CPU, Row.RETURN_CPU)


def run_phases(context: Context, devices: int, minute_s: int) -> dict[str, float]:
    driver = binary_of("DEVICES_BENCH_DRIVER")
    home = directory(context)
    figures: dict[str, float] = {}
    try:
        for phase in "first", "restart":
            say(f"{devices:,} devices, phase `{phase}`")
            command = [driver, phase, home, str(devices), str(minute_s), TIME_FOR_A_WHOLE_STOP]
            figures |= output(command, PHASE_LIMIT_S + 2 * minute_s)
    finally:
        rmtree(home)

    return figures


def measure(context: Context, devices: int, minute_s: int) -> dict[str, float]:
    figures = run_phases(context, devices, minute_s)
    context.results.facts[f"driver with {devices} devices"] = figures

    def per_device_us(name: str) -> float:
        return figures[name] / devices * 1e6

    return {
        Row.CONNECT: figures["connect_s"],
        Row.CONNECT_CPU: per_device_us("connect_cpu_s"),
        Row.DEVICE_MEMORY: (figures["idle_bytes"] - figures["empty_bytes"]) / devices,
        Row.PEAK_MEMORY: max(figures["peak_bytes"], figures["return_peak_bytes"]) / 1e6,
        Row.READING_CPU: per_device_us("readings_cpu_s"),
        Row.COMMAND_P50: figures["command_p50_s"] * 1e3,
        Row.COMMAND_P99: figures["command_p99_s"] * 1e3,
        Row.IDLE_CPU: figures["idle_cpu_s"] * 1e3,
        Row.SCRAPE: figures["scrape_s"] * 1e3,
        Row.STOP: figures["stop_s"],
        Row.STOP_CPU: per_device_us("stop_cpu_s"),
        Row.START: figures["start_s"],
        Row.RETURN: figures["return_s"],
        Row.RETURN_CPU: per_device_us("return_cpu_s"),
    }
