"""The node's part in signing the model's configuration."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any

from torchbft.features.configuration.role import (
    ConfigurationAwaited,
    ConfigurationRejected,
    Configured,
)
from torchbft.node.feature_service import FeatureService
from torchbft.primitives.configuration import (
    ExportForm,
    load_configuration,
    load_form,
    mismatch_error,
)
from torchbft.primitives.errors import ConfigError
from torchbft.protocols.peer import BlockCommitted


class ConfigurationService(FeatureService):
    """Gives the role the trainer's configuration, and ends a trainer whose own differs."""

    _form: ExportForm | None = None

    def handlers(self) -> Mapping[type, Callable[[Any], None]]:
        return {ConfigurationAwaited: self._report_wait, ConfigurationRejected: self._reject}

    def on_trainer(self, dismiss: Callable[[ConfigError], None]) -> None:
        self._dismiss = dismiss
        self._node.effects.feed(Configured(load_configuration(self._node.folder)))

    def on_block(self, block: BlockCommitted) -> None:
        """Look for new digests. A trainer stores them only once its model holds the weights."""
        form = load_form(self._node.folder)
        if form is not None and form != self._form:
            self._form = form
            self._node.effects.feed(form)

    def _report_wait(self, effect: ConfigurationAwaited) -> None:
        if effect.names:
            what = f"to compare the model's configuration with {', '.join(effect.names)}"
            self._node.notice(f"training waits up to {effect.seconds:.0f} s {what}")

    def _reject(self, effect: ConfigurationRejected) -> None:
        error = mismatch_error(effect.differences)
        self._node.notice(f"{error}; {error.hint}", logging.ERROR)
        self._dismiss(error)
