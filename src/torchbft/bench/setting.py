"""One point of an accuracy grid: the task, the attack and the aggregation rule."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import msgspec

from torchbft.primitives.digests import sha256
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.primitives.toml import convert

Contribution = Literal["gradient", "momentum", "pseudo_gradient"]
NO_ATTACK = "none"
_MINIMUMS = {"honest": 1, "f": 0, "clean_samples": 1, "local_steps": 1, "steps": 1, "batch_size": 1}


class Setting(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The parameters of one run of ByzFL's distributed SGD recipe. Any field can be a grid axis.

    Attributes:
        task: The name of an image task.
        standardise: Whether to normalize inputs by the training set's mean and deviation.
        honest: The number of honest peers.
        f: The number of additional Byzantine peers. The rule is called with this f.
        gamma: The fraction of the data that is assigned at random. The rest is sorted by label.
        rule: A name for ``robust.get``. With the prefix ``byzfl:``, ``byzpy:`` or ``krum:``, that
            library's implementation runs. ``file.py:Name`` is your own rule or its class. ``nna``
            aggregates from the point of view of the first honest peer.
        clean_samples: The number of training samples that the aggregator holds. It trains on them
            like a peer for the root gradient of ``fltrust``, and uses their loss as the score of
            ``zeno``.
        contribution: What peers send.
        momentum: β in m ← β·m + (1 − β)·g, if peers send momentum.
        local_steps: The number of SGD steps per pseudo-gradient.
        attack: The ``name`` of an attack and its options. With ``none`` the Byzantine peers are
            absent, but the rule is still called with f.
        strength: Overrides the attack's default strength.
        knowledge: Overrides the attack's default knowledge, up to the level that it can use.
        steps: The total number of SGD steps, local steps included.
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
        if not 0 <= self.seed < 2**63:
            raise ValueError(f"seed must be in [0, 2**63), got {self.seed}")
        if self.steps % self.local_steps:
            raise ValueError(f"steps must be a multiple of {self.local_steps}, got {self.steps}")
        if "name" not in self.attack:
            raise ValueError(f"attack must have a name, got {self.attack}")

    @property
    def attack_options(self) -> dict[str, Any]:
        """The keyword arguments for the attack's constructor."""
        return {key: value for key, value in self.attack.items() if key not in ("name", "label")}

    @property
    def label(self) -> str:
        """The attack's label in tables."""
        options = ",".join(f"{key}={value}" for key, value in self.attack_options.items())
        name = str(self.attack["name"])
        return str(self.attack.get("label", f"{name}({options})" if options else name))

    def row(self, fields: list[str]) -> str:
        """Return this setting's row title in a table: the rule and the given fields."""
        return " ".join([self.rule, *(f"{name}={getattr(self, name)}" for name in fields)])

    @property
    def rule_file(self) -> tuple[Path, bytes] | None:
        """The path and source of a user-defined rule, or None.

        Raises:
            ConfigError: If the file cannot be read.
        """
        path = Path(self.rule.rpartition(":")[0])
        try:
            return (path.resolve(), path.read_bytes()) if path.suffix == ".py" else None
        except OSError as error:
            message = f"cannot read the rule file ({error.strerror})"
            raise ConfigError(message, code="rule-file-not-found", where=str(path)) from None

    @property
    def uses_library(self) -> bool:
        """Whether another library implements the rule."""
        return ":" in self.rule and ".py:" not in self.rule

    @property
    def rule_name(self) -> str:
        """The rule's name without the library or file prefix."""
        return self.rule.rpartition(":")[2]

    @property
    def key(self) -> str:
        """The setting's identifier in a results file. Editing a rule's file changes it."""
        source = file[1:] if (file := self.rule_file) else ()
        fields = msgspec.json.encode(self, order="deterministic")
        return sha256("bench/setting", fields, *source).hex()[:24]


def varying_fields(settings: Sequence[Setting]) -> list[str]:
    """Return the fields in which the settings differ, except those that tables always show."""
    always = ("rule", "gamma", "attack", "seed")
    names = [name for name in Setting.__struct_fields__ if name not in always]
    return [name for name in names if len({getattr(setting, name) for setting in settings}) > 1]


def parse_setting(values: dict[str, Any]) -> Setting:
    """Build a setting from the values in a grid file.

    Raises:
        ConfigError: If a key is unknown or a value is invalid.
    """
    attack = values.get("attack", NO_ATTACK)
    values = {**values, "attack": {"name": attack} if isinstance(attack, str) else attack}
    try:
        return convert(values, Setting)
    except DecodeError as error:
        raise ConfigError(error.what, code="invalid-grid", where="grid", hint=error.hint) from None
