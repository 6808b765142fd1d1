"""What ``doctor`` shows of a round: the planner's times on this machine, and the disk's writes."""

from __future__ import annotations

from dataclasses import dataclass

from torchbft.primitives.machine import LocalSettings
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.wording import format_bytes, format_estimate, plural
from torchbft.report.resources import CHECKPOINT_T, FLOAT32_BYTES, Forecast
from torchbft.runfile.planner import timing
from torchbft.runfile.planner.codecs import profile_of

LINKS_MBIT = (100, 500, 2000)
STATE_IMAGES = 2
OPTIMIZER_T = 2.0
"""Kept optimizer state in units of the trainable bytes, assuming Adam's two moments."""


@dataclass(frozen=True, slots=True)
class RoundForecast:
    """Estimates for one round of one member.

    Attributes:
        state_memory_bytes: The shared memory for the agreed state, or 0 if it stays on the disk.
        node_seconds: From the last payload to the signed root.
        screening_cpu_seconds: A judge's check on two threads, without its model passes.
        exchange_seconds: The transfers, by the link's Mbit/s in each direction.
        written_bytes: The mean over all rounds, unless saves are skipped for lack of time.
    """

    threads: int
    save_every: int
    state_memory_bytes: int
    node_seconds: float
    screening_cpu_seconds: float
    exchange_seconds: dict[int, float]
    written_bytes: int

    def describe(self) -> tuple[str, str]:
        """Return a line about time, and one about saving."""
        links = ", ".join(
            f"{format_estimate(x)} at {k} Mbit/s" for k, x in self.exchange_seconds.items()
        )
        threads = plural(self.threads, "thread")
        node = format_estimate(self.node_seconds)
        time = f"the exchange takes {links}; then the node takes {node} on {threads}"
        if self.screening_cpu_seconds:
            cpu = format_estimate(self.screening_cpu_seconds)
            time += f"; screening adds {cpu} in the trainer, plus model passes"
        place = "on the disk"
        if self.state_memory_bytes:
            place = f"in {format_bytes(self.state_memory_bytes)} of shared memory"
        every = "round" if self.save_every == 1 else f"{self.save_every} rounds"
        written = format_bytes(self.written_bytes)
        return time, f"{written} per round, if saving every {every}, with the agreed state {place}"


def forecast_round(
    run: RunSpec, sizes: Forecast, settings: LocalSettings, cores: int, spare_memory: int
) -> RoundForecast:
    """Return the forecast for a node that has these cores, and this memory for states."""
    trainable, save_every = sizes.trainable_bytes, settings.save_every_in(run)
    parameters = trainable // FLOAT32_BYTES
    checkpoint = CHECKPOINT_T * trainable
    codec = profile_of(run.aggregation.codec)
    is_in_memory = settings.is_state_in_memory
    if is_in_memory is None:
        is_in_memory = STATE_IMAGES * checkpoint <= spare_memory
    updates = sizes.disk_bytes_per_round // sizes.payload_bytes
    screening_ns = timing.check_ns(codec, updates) if run.screening else 0.0

    written = sizes.disk_bytes_per_round + checkpoint / (save_every if is_in_memory else 1)
    if run.format.saves_optimizer_state and run.training.inner_state == "keep":
        written += OPTIMIZER_T * trainable / save_every
    if run.has_error_feedback and save_every == 1:  # the residual, and with private data the update
        written += trainable * (1 + (run.data.mode == "private"))
    threads = settings.threads or cores
    job = timing.Job(steps=1, parameters=parameters, threads=min(threads, cores))
    traffic = sizes.traffic_bytes_per_round
    return RoundForecast(
        threads=threads,
        save_every=save_every,
        state_memory_bytes=int(STATE_IMAGES * checkpoint * is_in_memory),
        node_seconds=job.work_seconds(timing.node_ns(codec, updates)),
        screening_cpu_seconds=parameters * screening_ns / 1e9,
        exchange_seconds={x: timing.transfer_seconds(traffic, x) for x in LINKS_MBIT},
        written_bytes=int(written),
    )
