"""Check what an export takes from a member's directory besides the agreed state.

That is a config and its constants. ``docs/protocol/configuration.md`` lists the outcomes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from torchbft.features.configuration.ledger.forms import ExportForms
from torchbft.features.configuration.ledger.rules import signed_configuration
from torchbft.features.configuration.verifier.tensor_keys import unchecked_keys
from torchbft.primitives.configuration import ACCEPT_HINT
from torchbft.primitives.errors import ConfigError, DecodeError
from torchbft.protocols.round.ledger.state import LedgerState, extension
from torchbft.pytorch.export.configuration import SettingsCheck, check_settings, has_other_template
from torchbft.pytorch.export.model_config import (
    BASE_SETTING,
    MODEL_CONFIG,
    PLAIN,
    all_parts,
    base_models,
    export_form,
    library_versions,
    load_constants,
    load_model_config,
)
from torchbft.pytorch.export.saved_form import ModelConfig
from torchbft.tensors.layout import StateLayout
from torchbft.verify.run_directory import member_name

_OTHER_MEMBER = "export from another member's directory"
_TRUST_HINT = f"{_OTHER_MEMBER}. If you have written this one yourself, add --trust-config"


class AgreedDigests(NamedTuple):
    """Whether each digest of an ``ExportForm`` is agreed."""

    tensors: bool = False
    files: bool = False
    bases: bool = False


@dataclass(frozen=True)
class StoredForm:
    """A member's config and constants, in which nothing contradicts the ledger.

    Attributes:
        unchecked: The settings and tensors that too few members have signed.
        why_unsigned: Why an export needs ``--trust-config``, or empty.
        has_signed_settings: A quorum has signed settings, and the files lack none of them.
        is_edited: No member has signed this form, although its own member has signed another.
    """

    folder: Path
    config: ModelConfig = PLAIN
    constants: Mapping[str, Tensor] = field(default_factory=dict)
    unchecked: Sequence[str] = ()
    why_unsigned: str = ""
    has_signed_settings: bool = False
    agreed: AgreedDigests = field(default_factory=AgreedDigests)
    is_edited: bool = False


def check_form(folder: Path, state: LedgerState, layout: StateLayout | None) -> StoredForm | None:
    """Read and check a member's config, if it has one. ``layout`` is the agreed one, if known.

    Raises:
        DecodeError: A file is damaged.
        ConfigError: It contradicts the signed settings or the agreed state.
    """
    if (config := load_model_config(folder)) is None:
        return None
    has_constants = any(part.constants for _, part in all_parts(config))
    # Copies, so that the file cannot change between the check and the export.
    constants = {k: x.clone() for k, x in load_constants(folder).items()} if has_constants else {}
    flags = state.genesis.format
    forms = extension(state, ExportForms)
    place, signed = str(folder / MODEL_CONFIG), signed_configuration(state) or ()
    try:
        own = export_form(config, constants, flags)
        settings = check_settings(config, signed, flags)
        keys = []
        if layout and own.tensors not in forms.tensors:
            keys = unchecked_keys(config, constants, layout)
    except DecodeError as error:
        code = "configuration-differs"
        raise ConfigError(error.what, where=place, hint=_OTHER_MEMBER, code=code) from None
    if settings.differences:
        hint = f"{_OTHER_MEMBER}, or correct the script and run it again. {ACCEPT_HINT}"
        raise ConfigError(
            settings.differences, where=place, hint=hint, code="configuration-differs"
        )

    agreed = AgreedDigests(
        own.tensors in forms.tensors, own.files in forms.files, own.bases in forms.bases
    )
    is_declared = all(agreed) or any(own == one.form for one in forms.declared)
    why = ""
    if flags.signs_export_forms and not is_declared:
        why = "no member has signed this config and its constants"
    elif settings.unknown and not all(agreed):
        why = f"the signed model has no {settings.unknown[0]!r:.200}"
    elif not agreed.files and any(has_other_template(x, signed) for _, x in all_parts(config)):
        why = "the other members have signed another chat template"
    elif keys and forms.tensors:
        why = f"the other members have signed other tensors than its {keys[0]!r:.200}"
    unchecked = [*_unchecked(config, agreed, settings, keys)]
    unchecked += [] if flags.signs_library_versions else library_versions(config)
    return StoredForm(
        folder,
        config,
        constants,
        unchecked=[*dict.fromkeys(unchecked)],
        why_unsigned=why,
        has_signed_settings=bool(signed) and not (settings.missing or why),
        agreed=agreed,
        # A member that came after the run's end has had no chance to sign its own.
        is_edited=not is_declared and _has_declared(folder, state),
    )


def _unchecked(
    config: ModelConfig, agreed: AgreedDigests, settings: SettingsCheck, keys: Sequence[str]
) -> Iterator[str]:
    """Yield the parts of a config that rest on too few members."""
    if not agreed.bases:
        yield from (f"the base model {base!r}" for base in base_models(config))
    if not agreed.tensors:
        yield "which tensors go into which file"
        yield from (f"tensor {key}" for key in keys)
    if not agreed.files:
        yield "which settings the config files have, and their order"
        yield from (f"the file {name}" for _, part in all_parts(config) for name in part.companions)
        yield from (f"a missing setting that was signed as {x}" for x in settings.missing)
        yield from (name for name in settings.unsigned if not name.endswith(BASE_SETTING))


def _has_declared(folder: Path, state: LedgerState) -> bool:
    """Return whether a directory's member has signed a config."""
    return extension(state, ExportForms).of(member_name(folder)) is not None


def choose_form(
    folders: Sequence[Path],
    state: LedgerState,
    layout: StateLayout,
    warn: Callable[[str], None],
    *,
    is_trusted: bool,
) -> StoredForm:
    """Return the form to export: an agreed one, or else the most common.

    Raises:
        ConfigError: Each one contradicts the ledger, or is unsigned and not ``is_trusted``.
    """
    found, errors = [], []
    for folder in folders:
        try:
            if form := check_form(folder, state, layout):
                found.append(form)
        except DecodeError as error:
            warn(str(error))
        except ConfigError as error:
            errors.append(error)
    if errors and not found:
        raise errors[0]
    configs = [form.config for form in found]

    def standing(form: StoredForm) -> tuple[object, ...]:
        is_signed = not form.why_unsigned
        # Members that did not pass their tokenizer can agree on a form too.
        files = form.agreed.files * sum(len(x.companions) for _, x in all_parts(form.config))
        return is_signed, form.agreed, form.has_signed_settings, files, configs.count(form.config)

    best = max(found, key=standing) if found else _without_config(folders, state)
    if best.why_unsigned and not is_trusted:
        place = str(best.folder / MODEL_CONFIG)
        raise ConfigError(best.why_unsigned, where=place, hint=_TRUST_HINT, code="config-unsigned")
    if best.unchecked and configs.count(best.config) < len(configs):
        name = member_name(best.folder)
        warn(f"the members' model configs differ; using that of {name} (--name picks one)")
    return best


def _without_config(folders: Sequence[Path], state: LedgerState) -> StoredForm:
    """The agreed tensors keep their own names."""
    has_config = extension(state, ExportForms).tensors or signed_configuration(state)
    unchecked = ["that the model needs no config"] if has_config else []
    if lost := [folder for folder in folders if _has_declared(folder, state)]:
        why = "the config that this member has signed is missing or damaged"
        return StoredForm(lost[0], unchecked=unchecked, why_unsigned=why)
    return StoredForm(folders[0], unchecked=unchecked)
