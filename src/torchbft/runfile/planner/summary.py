"""A plan as the commands show it, in words and in JSON."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from torchbft.primitives.wording import format_estimate, plural
from torchbft.runfile.planner.codecs import FIFTHS, TWO_BITS, profile_of
from torchbft.runfile.planner.optimizers import ADAMW, MUON
from torchbft.runfile.planner.plan import Plan
from torchbft.runfile.planner.timing import TYPICAL_MEMBERS

PRIVATE_DATA = "the speed-up depends on how the sites' data differs; up --alone measures the gain"


class SpeedForecast(msgspec.Struct, frozen=True):
    """What to expect of a plan.

    Attributes:
        seconds: From the first step to the signed final model.
        training_share: The share of that time in which a member trains.
        speedup: The range of one machine's time to the same loss, over the members' time. None
            for private data.
    """

    seconds: float
    training_share: float
    speedup: tuple[float, float] | None

    @staticmethod
    def of(plan: Plan) -> SpeedForecast:
        """Return a plan's forecast."""
        speedup = plan.speedup_range if plan.job.is_data_alike else None
        return SpeedForecast(plan.seconds, plan.training_share, speedup)

    def describe(self) -> str:
        """Return whether joining saves time, and how much."""
        length = format_estimate(self.seconds)
        run = f"a run of {length} of which {self.training_share:.0%} is training"
        if self.speedup is None:
            return f"expect {run}"
        low, high = (f"{x:.1f}" if x >= 1 else f"{x:.2g}" for x in self.speedup)
        times = low if low == high else f"{low} to {high}"
        expected = f"expect {times} times the speed of one machine to the same loss, in {run}"
        if float(low) > 1:
            return expected
        verb = "will" if float(high) <= 1 else "may"
        return f"joining {verb} not save time: {expected}. See docs/guides/planning.md"


class PlanSummary(msgspec.Struct, frozen=True):
    """The job, the settings for it, and their forecast.

    Attributes:
        steps: As stated. The rounds may leave a few of them over.
        assumed: The options whose values are guesses.
        forecast: None if it would rest on a guess, or if the run learns in another way.
    """

    steps: int
    members: int
    parameters: int
    step_seconds: float
    link: float
    assumed: list[str]
    rounds: int
    inner_steps: int
    codec: str
    overlap: bool
    forecast: SpeedForecast | None
    optimizer: str = ADAMW.name

    @staticmethod
    def of(plan: Plan, assumed: Sequence[str] = (), *, has_forecast: bool = True) -> PlanSummary:
        """Summarize a plan."""
        job = plan.job
        schedule = plan.schedule
        return PlanSummary(
            steps=job.steps,
            members=job.members,
            parameters=job.parameters,
            step_seconds=job.step_seconds,
            link=job.link,
            assumed=[*assumed],
            rounds=schedule.rounds,
            inner_steps=schedule.inner_steps,
            codec=schedule.codec.name,
            overlap=schedule.overlap,
            forecast=SpeedForecast.of(plan) if has_forecast else None,
            optimizer=job.optimizer.name,
        )

    def for_private_data(self) -> PlanSummary:
        """Return the summary without a forecast of the speed-up."""
        forecast = self.forecast and msgspec.structs.replace(self.forecast, speedup=None)
        return msgspec.structs.replace(self, forecast=forecast)

    def describe_settings(self) -> str:
        """Return the settings in words."""
        words = {TWO_BITS.name: "2 bits per value", FIFTHS.name: "1 bit for every fifth value"}
        codec = words.get(self.codec, f"the codec {self.codec}")
        rounds = f"{plural(self.rounds, 'round')} of {plural(self.inner_steps, 'step')}"
        return f"{rounds}, {codec}, and {'overlap' if self.overlap else 'no overlap'}"

    def options(self) -> list[str]:
        """Return the options with which ``init`` plans the same."""
        words = ["--steps", str(self.steps), "--parameters", str(self.parameters)]
        words += ["--step-time", f"{self.step_seconds:g}", "--link", f"{self.link:g}"]
        if self.members != TYPICAL_MEMBERS:
            words += ["--members", str(self.members)]
        if self.optimizer != ADAMW.name:
            words += ["--optimizer", self.optimizer]
        return words

    def lines(self) -> Iterator[str]:
        """Yield the job, the plan and the forecast."""
        yield from self.plan_lines()
        yield from self._forecast_lines()

    def plan_lines(self) -> Iterator[str]:
        """Yield the job and the plan."""
        facts = {
            "--parameters": f"{self.parameters:,} trained parameters",
            "--step-time": f"{self.step_seconds:.3g} s per step",
            "--link": f"{self.link:g} Mbit/s",
        }
        marked = (text + " (assumed)" * (option in self.assumed) for option, text in facts.items())
        muon = ", Muon" * (self.optimizer == MUON.name)
        yield f"job: {plural(self.members, 'member')}, {', '.join(marked)}{muon}"
        yield f"plan: {self.describe_settings()}"
        if (planned := self.rounds * self.inner_steps) != self.steps:
            yield f"note: rounds are equally long, so these are {planned:,} of {self.steps:,} steps"
        if self.rounds < (least := profile_of(self.codec).least_rounds):
            yield f"note: this codec learns little in under {least} rounds; omit --codec"

    def _forecast_lines(self) -> Iterator[str]:
        if self.forecast is not None:
            yield f"speed: {self.forecast.describe()}"
            if self.forecast.speedup is None:
                yield f"note: {PRIVATE_DATA}"
        elif missing := [option for option in self.assumed if option != "--link"]:
            yield f"note: for a better plan and a forecast, state {' and '.join(missing)}"
        else:
            yield "note: the planner cannot forecast how fast this kind of run learns"
