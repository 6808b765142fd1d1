"""Check the members' stored config files against the configuration that a quorum signed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from torchbft.primitives.configuration import Entries
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.protocols.round.features.configuration.rules import signed_configuration
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.pytorch.export.configuration import count_missing, stored_differences
from torchbft.pytorch.export.model_config import MODEL_CONFIG, ModelConfig, load_model_config
from torchbft.verify.feature_log import FeatureLog


class ConfigurationLog(FeatureLog):
    """Checks what ``export`` would write."""

    def check_directory(self, folder: Path, state: LedgerState) -> None:
        """Report a stored config that differs."""
        if not (signed := signed_configuration(state)):
            return
        place = str(folder / MODEL_CONFIG)
        try:
            config = load_model_config(folder)
        except DecodeError as error:
            self.findings.problem(place, error.what, code="corrupt-file")
            return
        if config is None:
            return
        if differences := stored_differences(config, signed):
            self.findings.problem(place, differences, code="configuration-differs")
        elif count_missing(config, signed):
            self.findings.count("model configurations that lack some signed settings")
        else:
            self.findings.count("signed model configurations")


def common_config(
    folders: Sequence[Path], state: LedgerState, warn: Callable[[str], None]
) -> tuple[ModelConfig, Path] | None:
    """Return the config to export and its directory: the signed one, or else the most common.

    Raises:
        ConfigError: All stored configs differ from the signed one.
    """
    found: dict[Path, ModelConfig] = {}
    for folder in folders:
        try:
            if (config := load_model_config(folder)) is not None:
                found[folder] = config
        except DecodeError as error:
            warn(str(error))
    if not found:
        return None
    configs = [*found.values()]
    found = dict(sorted(found.items(), key=lambda entry: -configs.count(entry[1])))
    if signed := signed_configuration(state):
        return _signed_config(found, signed, warn)
    folder, config = next(iter(found.items()))
    if configs.count(config) < len(configs):
        warn("the members' model configs differ; using the most common (--name picks one)")
    if state.genesis.format.signs_configuration and (config.files or config.parts):
        warn("no quorum has signed the model's configuration, so it is not checked")
    return config, folder


def _signed_config(
    found: dict[Path, ModelConfig], signed: Entries, warn: Callable[[str], None]
) -> tuple[ModelConfig, Path]:
    differences = {folder: stored_differences(config, signed) for folder, config in found.items()}
    missing = {x: count_missing(found[x], signed) for x, text in differences.items() if not text}
    if not missing:
        folder, text = next(iter(differences.items()))
        raise ConfigError(
            text,
            where=str(folder / MODEL_CONFIG),
            hint="pick another member with --name, or correct the script and run it again",
            code="configuration-differs",
        )
    folder = min(missing, key=missing.__getitem__)
    if missing[folder]:
        cause = "it was edited, or written by another version of its library"
        warn(f"{folder / MODEL_CONFIG} lacks {missing[folder]} signed setting(s): {cause}")
    return found[folder], folder
