"""Where a member's time goes, and the settings that would reach the same loss sooner."""

from __future__ import annotations

from typing import Annotated

import msgspec

# A status file is unsigned, and the user may paste its advice into a shell.
_Key = Annotated[str, msgspec.Meta(pattern=r"^((training|outer)\.\w+|aggregation\.codec)\Z")]
_Value = Annotated[str, msgspec.Meta(pattern=r"^[\w.:=,+-]+\Z")]


class TimeUse(msgspec.Struct, frozen=True):
    """One member's mean round, without its evaluation.

    Attributes:
        seconds: By part.
        settings: The advised value of each key of the run file, in TOML.
        rounds: How many rounds with those settings take the run's remaining steps.
    """

    seconds: dict[str, float]
    settings: dict[_Key, _Value]
    rounds: int

    def describe(self, *, has_ended: bool = False) -> str:
        """Return the shares, and the commands that apply the settings."""
        total = sum(self.seconds.values()) or 1.0
        shares = ", ".join(
            f"{name} {seconds / total:.0%}" for name, seconds in self.seconds.items()
        )
        text = f"a round takes {total:,.1f} s: {shares}. "
        if not self.settings:
            return text + "See docs/guides/planning.md for what limits the speed"
        options = " ".join(f"--set {key}={value}" for key, value in self.settings.items())
        first = "" if has_ended else "end the run with torchbft stop, and "
        return text + (
            f"To reach the same loss sooner, {first}propose:"
            f" torchbft continue --rounds {self.rounds} {options}"
        )
