"""The result of one of the checks of ``torchbft doctor``."""

from __future__ import annotations

from dataclasses import dataclass

OK, WARN, FAIL = "ok", "warn", "fail"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one check. ``state`` is ``ok``, ``warn`` or ``fail``."""

    check: str
    state: str
    detail: str
    hint: str = ""

    def __str__(self) -> str:
        hint = f"\n      hint: {self.hint}" if self.hint else ""
        return f"{self.state:4}  {self.check}: {self.detail}{hint}"
