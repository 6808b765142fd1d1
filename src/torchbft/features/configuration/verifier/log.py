"""Check the members' stored config files against what the ledger has signed."""

from __future__ import annotations

from pathlib import Path

from torchbft.features.configuration.verifier.stored_form import check_form
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.protocols.round.ledger.state import LedgerState
from torchbft.pytorch.export.model_config import MODEL_CONFIG
from torchbft.verify.feature_log import FeatureLog


class ConfigurationLog(FeatureLog):
    """Checks what ``export`` would write."""

    def check_directory(self, folder: Path, state: LedgerState) -> None:
        """Report a stored config that differs."""
        place = str(folder / MODEL_CONFIG)
        try:
            form = check_form(folder, state, self.layout)
        except DecodeError as error:
            self.findings.problem(error.where or place, error.what, code="corrupt-file")
            return
        except ConfigError as error:
            self.findings.problem(place, error.what, code=error.code)
            return
        if form is None:
            return
        # Other reasons in ``why_unsigned`` can be honest, such as a differently wrapped model.
        if form.is_edited:
            self.findings.problem(place, form.why_unsigned, code="config-unsigned")
            return
        if form.has_signed_settings:
            self.findings.count("signed model configurations")
        if form.unchecked:
            self.findings.count("model configurations with unsigned parts, which export names")
