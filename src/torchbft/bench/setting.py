"""One cell of a grid: what is trained, against whom, with which rule."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import msgspec

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError

Contribution = Literal["gradient", "momentum", "pseudo_gradient"]
NO_ATTACK = "none"
_MINIMUMS = {"honest": 1, "f": 0, "clean_samples": 1, "local_steps": 1, "steps": 1, "batch_size": 1}


class Setting(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """ByzFL's recipe for distributed SGD, of which every field may be an axis.

    standardise: inputs by their mean and deviation over the train set. honest, f: honest peers, and
    liars beside them; the rule is told f. gamma: share of the data that is dealt at random, the
    rest is sorted by label. momentum: of a contribution of that kind, m ← momentum·m + (1 −
    momentum)·g. local_steps: SGD steps behind a pseudo-gradient; ``steps`` counts them all. attack:
    a name of ``torchbft.attacks`` with its options, or ``none``, where the f seats are empty and
    the rule is told f all the same. strength, knowledge: of the attack; its own without, and no
    more knowledge than it has a use for. rule: a name of ``robust.get``; behind ``byzfl:``,
    ``byzpy:`` or ``krum:`` that library's code runs. ``file.py:Name`` is a rule of your own, or its
    class. clean_samples: what the aggregator holds, drawn from the train set. On them it works
    as a peer does for the root of ``fltrust``, and takes the loss that is the score of ``zeno``.
    ``nna`` is the first honest peer's.
    """

    task: str = "digits"
    standardise: bool = True
    honest: int = 10
    f: int = 3
    gamma: float = 1.0
    rule: str = "norm_scaling+min_covariance"
    clean_samples: int = 100
    contribution: Contribution = "momentum"
    momentum: float = 0.9
    local_steps: int = 1
    attack: dict[str, Any] = msgspec.field(default_factory=lambda: {"name": NO_ATTACK})
    strength: float | None = None
    knowledge: str | None = None
    steps: int = 300
    batch_size: int = 25
    learning_rate: float = 0.1
    weight_decay: float = 1e-4
    seed: int = 0

    def __post_init__(self) -> None:
        for name, minimum in _MINIMUMS.items():
            if getattr(self, name) < minimum:
                raise ValueError(f"{name} must be at least {minimum}, got {getattr(self, name)}")
        if not 0.0 <= self.gamma <= 1.0:
            raise ValueError(f"gamma must be in [0, 1], got {self.gamma}")
        if not 0.0 <= self.momentum < 1.0:
            raise ValueError(f"momentum must be in [0, 1), got {self.momentum}")
        if self.steps % self.local_steps:
            raise ValueError(f"steps must be a multiple of {self.local_steps}, got {self.steps}")
        if "name" not in self.attack:
            raise ValueError(f"attack must have a name, got {self.attack}")

    @property
    def label(self) -> str:
        """Of the attack, as tables show it."""
        options = {k: v for k, v in self.attack.items() if k not in ("name", "label")}
        shown = ",".join(f"{key}={value}" for key, value in options.items())
        name = str(self.attack["name"])
        return str(self.attack.get("label", f"{name}({shown})" if shown else name))

    def row(self, shown: list[str]) -> str:
        """Its row of a table: the rule, and these fields."""
        return " ".join([self.rule, *(f"{name}={getattr(self, name)}" for name in shown)])

    @property
    def rule_file(self) -> tuple[Path, bytes] | None:
        """Where a rule of the user's own is, and its source. Raises ConfigError."""
        path = Path(self.rule.rpartition(":")[0])
        try:
            return (path.resolve(), path.read_bytes()) if path.suffix == ".py" else None
        except OSError as error:
            message = f"cannot read the rule file ({error.strerror})"
            raise ConfigError(message, code="rule-file-not-found", where=str(path)) from None

    @property
    def by_library(self) -> bool:
        """Whether another library's code runs."""
        return ":" in self.rule and ".py:" not in self.rule

    @property
    def our_rule(self) -> str:
        """The rule's name without a library or a file."""
        return self.rule.rpartition(":")[2]

    @property
    def key(self) -> str:
        """Names this setting in a results file (hex); an edit of the rule's file changes it."""
        own = file[1:] if (file := self.rule_file) else ()
        fields = msgspec.json.encode(self, order="deterministic")
        return sha256("bench/setting", fields, *own).hex()[:24]


def varying(settings: Sequence[Setting]) -> list[str]:
    """Fields in which some settings differ, beside those that a table always tells apart."""
    always = ("rule", "gamma", "attack", "seed")
    names = [name for name in Setting.__struct_fields__ if name not in always]
    return [name for name in names if len({getattr(each, name) for each in settings}) > 1]


def settings_of(values: dict[str, Any]) -> Setting:
    """A setting from what a grid file says. Raises ConfigError, which names the field."""
    attack = values.get("attack", NO_ATTACK)
    values = {**values, "attack": {"name": attack} if isinstance(attack, str) else attack}
    try:
        return msgspec.convert(values, Setting)
    except msgspec.ValidationError as error:
        hint = f"valid keys are {', '.join(Setting.__struct_fields__)}"
        raise ConfigError(str(error), code="invalid-grid", where="grid", hint=hint) from None
