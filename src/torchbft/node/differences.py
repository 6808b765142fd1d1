"""Tell a member how its peers' configurations, lists, data and initial models differ.

These messages travel as fingerprints, and prove nothing. See ``docs/protocol/configuration.md``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import cast

import msgspec

from torchbft.node.fingerprints import FINGERPRINT
from torchbft.node.trainer_port import TrainerPort
from torchbft.primitives import configuration
from torchbft.primitives.configuration import Configuration, Entries
from torchbft.primitives.errors import INPUT_ERRORS, ConfigError, DecodeError
from torchbft.primitives.ids import PeerId
from torchbft.primitives.runspec import RunSpec
from torchbft.primitives.site_lists import (
    SiteList,
    SiteLists,
    is_harmful,
    list_difference,
    load_lists,
    matching_list,
)
from torchbft.primitives.wire import MAX_CONTROL_BYTES, Bytes32, Wire, decode, encode
from torchbft.protocols.fingerprints import odd_data_error
from torchbft.tensors.files.state_file import decode_layout, encode_layout
from torchbft.tensors.layout import StateLayout
from torchbft.tensors.model_difference import is_adoptable, model_differences


class AnnouncedConfiguration(Wire, frozen=True, tag="configured"):
    """A member's configuration."""

    entries: Entries


class AnnouncedLists(Wire, frozen=True, tag="listed"):
    """A member's lists, of which those that it has not declared are concealed."""

    lists: SiteLists


class AnnouncedModel(Wire, frozen=True, tag="modelled"):
    """The digest of a member's layout, and the layout itself if the receiver's differs."""

    digest: Bytes32
    layout: str = ""


class AnnouncedData(Wire, frozen=True, tag="sampled"):
    """The digest of a member's assigned dataset."""

    digest: Bytes32


_Announcement = AnnouncedConfiguration | AnnouncedLists | AnnouncedModel | AnnouncedData


class DifferenceWatch:
    """Compares this member with the peers that it is connected to.

    Attributes:
        layouts: Those of the peers that have another initial model.
    """

    def __init__(self, run: RunSpec, send: Callable[[PeerId, bytes], object]) -> None:
        self._run = run
        self._send = send
        self._peers: set[PeerId] = set()
        self._settings: Configuration = {}
        self._lists: SiteLists | None = None
        self._layout: StateLayout | None = None
        self._data: bytes | None = None
        self._their_data: dict[str, bytes] = {}
        self._their_settings: dict[str, Entries] = {}
        self._their_lists: dict[str, SiteLists] = {}
        self._digests: dict[PeerId, bytes] = {}
        self.layouts: dict[str, StateLayout] = {}
        self._shown: set[PeerId] = set()
        """The peers that have been sent the present layout."""
        self._unseen: set[str] = set()
        self._reported: set[tuple[str, str]] = set()
        """Each subject is reported once for a peer, so that none can flood the script."""

    # --- Exchange ---------------------------------------------------------------------------------

    def announce(self, folder: Path) -> None:
        """Read what the trainer has written into the member's directory, and send it."""
        self._settings = configuration.load_configuration(folder)
        self._lists = load_lists(folder)
        self._unseen |= self._peers
        for peer in self._peers:
            self._send_setup(peer)

    def announce_data(self, digest: bytes) -> None:
        """Send the digest of the assigned dataset."""
        if self._run.audit and self._run.format.has_loop_audits:
            return  # ``Fingerprints`` stops such a member, and names all that differs
        self._data = digest
        for peer in self._peers:
            self._post(peer, AnnouncedData(digest))

    def announce_model(self, layout: StateLayout) -> None:
        """Send the layout of the initial model, unless the run file pins that."""
        if self._run.task.start_root or not self._run.format.agrees_on_start:
            return
        self._layout = layout
        self._shown.clear()
        self._unseen |= self._peers
        for peer in self._peers:
            self._send_model(peer)

    def on_connected(self, peer: PeerId) -> None:
        """Send everything to a peer."""
        self._peers.add(peer)
        self._shown.discard(peer)
        self._send_setup(peer)
        self._send_model(peer)

    def on_message(self, sender: PeerId, message: bytes) -> bool:
        """Record another member's announcement, and return whether the message was one."""
        kind = cast("type[AnnouncedModel]", _Announcement)
        try:
            found: _Announcement = decode(message, kind, limit=MAX_CONTROL_BYTES)
        except DecodeError:
            return False
        self._unseen.add(sender)
        if isinstance(found, AnnouncedConfiguration):
            self._their_settings[sender] = found.entries
        elif isinstance(found, AnnouncedLists):
            self._their_lists[sender] = found.lists
        elif isinstance(found, AnnouncedData):
            self._their_data[sender] = found.digest
        else:
            self._on_model(sender, found)
        return True

    def _on_model(self, sender: PeerId, found: AnnouncedModel) -> None:
        if self._digests.get(sender) != found.digest:
            self._digests[sender] = found.digest
            self.layouts.pop(sender, None)
        if found.layout and sender not in self.layouts:
            with suppress(DecodeError, msgspec.MsgspecError, *INPUT_ERRORS):
                if (layout := decode_layout(found.layout)).initial_digests is not None:
                    self.layouts[sender] = layout
        if self._lacks_layout(sender):
            self._send_model(sender)

    def _lacks_layout(self, peer: PeerId) -> bool:
        if self._layout is None or peer in self._shown or peer not in self._digests:
            return False
        return self._digests[peer] != self._layout.digest()

    def _send_setup(self, peer: PeerId) -> None:
        if self._data is not None:
            self._post(peer, AnnouncedData(self._data))
        if self._settings:
            self._post(peer, AnnouncedConfiguration(configuration.entries_of(self._settings)))
        # Nodes of the first release would report the message as malformed.
        if self._lists is not None and (self._lists or self._run.format.compares_digests):
            self._post(peer, AnnouncedLists(tuple(each.concealed() for each in self._lists)))

    def _send_model(self, peer: PeerId) -> None:
        if self._layout is None:
            return
        self._post(peer, AnnouncedModel(self._layout.digest()))
        if self._lacks_layout(peer):
            self._shown.add(peer)
            self._post(peer, AnnouncedModel(self._layout.digest(), encode_layout(self._layout)))

    def _post(self, peer: PeerId, announcement: _Announcement) -> None:
        message = FINGERPRINT + encode(announcement)
        if len(message) <= MAX_CONTROL_BYTES:  # a layout of over 25,000 tensors may not fit
            self._send(peer, message)

    # --- Results ----------------------------------------------------------------------------------

    def inform(self, port: TrainerPort, others: Collection[str], f: int) -> None:
        """End a new trainer if too many of ``others`` have other data, or else warn it."""
        if not port.has_closed_round and (error := self._odd_member_error(others, f)):
            port.dismiss(error)
        else:
            port.warn()

    def _odd_member_error(self, others: Collection[str], f: int) -> ConfigError | None:
        digests = {name: found for name, found in self._their_data.items() if name in others}
        data_error = odd_data_error(self._data, digests, len(others), f)
        return self._odd_list_error(others, f) or data_error

    def _odd_list_error(self, others: Collection[str], f: int) -> ConfigError | None:
        """Return an error if more than f others, and half of all members, differ in a key."""
        lists = {name: found for name, found in self._their_lists.items() if name in others}
        # A site's own head or input layer may be made for its own classes or columns.
        compared = self._declared() if self._run.training.local_patterns else self._lists
        for own in compared or ():
            harmful = {name: found for name, found in lists.items() if is_harmful(own, found)}
            differing, error = list_difference(own, harmful)
            if len(differing) > f and 2 * len(differing) > len(others):
                self._reported |= {(f"{own.kind} {own.key}", name) for name in differing}
                return error
        return None

    def model_errors(self, peers: Iterable[str]) -> list[ConfigError]:
        """Describe each other model of these peers, which counts as reporting it."""
        if (own := self._layout) is None:
            return []
        layouts = {name: self.layouts[name] for name in peers if name in self.layouts}
        errors = []
        for names, found in model_differences(own, layouts).items():
            self._reported |= {(subject, x) for subject in ("model", "settings") for x in names}
            error = found
            if settings := self._other_settings(names[0]):
                what = f"{error.what}. The configurations differ too: {settings}"
                error = ConfigError(what, hint=error.hint, code=error.code)
            errors.append(error)
        return errors

    def new_warnings(self) -> list[str]:
        """Return the unreported differences, except for models that can be adopted."""
        peers = sorted(self._unseen)
        self._unseen.clear()
        errors = [*self._list_errors(peers), *self.model_errors(self._unadoptable(peers))]
        for name in self._unreported("settings", peers):
            if settings := self._other_settings(name):
                self._reported.add(("settings", name))
                errors.append(configuration.mismatch_error(settings))
        return [*(f"{error.what}; {error.hint}" for error in errors), *self._undeclared(peers)]

    def unreported_models(self, peers: Iterable[str]) -> list[ConfigError]:
        """Like ``model_errors``, for the peers whose models have not been described yet."""
        return self.model_errors(self._unreported("model", peers))

    def _unreported(self, subject: str, peers: Iterable[str]) -> list[str]:
        return [name for name in peers if (subject, name) not in self._reported]

    def _unadoptable(self, peers: Iterable[str]) -> Iterator[str]:
        for name in self._unreported("model", peers):
            other = self.layouts.get(name)
            if self._layout and other and not is_adoptable(self._layout, other):
                yield name

    def _other_settings(self, peer: str) -> str:
        own = configuration.without_declared(self._settings)
        theirs = self._their_settings.get(peer, ())
        return configuration.describe_differences(own, theirs, f"at {peer}")

    def _declared(self) -> list[SiteList]:
        return [each for each in self._lists or () if each.kind == "declared"]

    def _lists_of(self, subject: str, peers: Iterable[str]) -> dict[str, SiteLists]:
        names = self._unreported(subject, peers)
        return {name: self._their_lists[name] for name in names if name in self._their_lists}

    def _list_errors(self, peers: Collection[str]) -> Iterator[ConfigError]:
        for own in self._lists or ():
            subject = f"{own.kind} {own.key}"
            differing, error = list_difference(own, self._lists_of(subject, peers))
            self._reported |= {(subject, name) for name in differing}
            if error is not None:
                yield error

    def _undeclared(self, peers: Collection[str]) -> Iterator[str]:
        for own in self._declared():
            subject = f"undeclared {own.key}"
            sites = self._lists_of(subject, peers)
            if names := [name for name in sites if matching_list(own, sites[name]) is None]:
                self._reported |= {(subject, name) for name in names}
                yield f"{own.key} is not declared at {', '.join(names)}, and cannot be compared"
