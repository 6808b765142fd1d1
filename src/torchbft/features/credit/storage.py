"""The orders that ``torchbft stake`` leaves in a peer directory, and the node's answers.

An order is a file that stays until the node has carried it out or dropped it, so it survives a
restart. The node then replaces it with a file that holds the reason, which is empty on success.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from torchbft.features.credit.ledger.claims import Seat, StakeOrder
from torchbft.primitives.errors import DecodeError
from torchbft.primitives.wire import MAX_ITEM_BYTES, Count, decode, encode
from torchbft.storage.fsync import replace_file

ORDERS_DIR = "stake-orders"


def _path(folder: Path, order: StakeOrder) -> Path:
    name = "token" if isinstance(order, bytes) else "own"
    name = f"seat-{order.claim.identity.hex()[:16]}" if isinstance(order, Seat) else name
    return folder / ORDERS_DIR / f"{name}.order"


def _read(path: Path) -> StakeOrder | None:
    with suppress(OSError, DecodeError), path.open("rb") as file:
        order: StakeOrder = decode(file.read(MAX_ITEM_BYTES + 1), Count | Seat | bytes)  # type: ignore[arg-type]
        return order
    return None


def save_order(folder: Path, order: StakeOrder) -> None:
    """Store an order durably, in place of an earlier one about the same identity."""
    path = _path(folder, order)
    path.parent.mkdir(exist_ok=True)
    path.with_suffix(".ended").unlink(missing_ok=True)
    replace_file(path, lambda temporary: temporary.write_bytes(encode(order)))


def load_orders(folder: Path) -> tuple[StakeOrder, ...]:
    """Return the open orders. Unreadable and malformed files are skipped."""
    orders = map(_read, sorted((folder / ORDERS_DIR).glob("*.order")))
    return tuple(order for order in orders if order is not None)


def end_order(folder: Path, order: StakeOrder, error: str) -> None:
    """Answer an order, unless the operator has replaced it with another."""
    path = _path(folder, order)
    if _read(path) == order:
        replace_file(path.with_suffix(".ended"), lambda draft: draft.write_bytes(error.encode()))
        path.unlink(missing_ok=True)


def order_result(folder: Path, order: StakeOrder) -> str | None:
    """Return why an order was dropped, an empty string if it succeeded, or None if it is open."""
    with suppress(FileNotFoundError):
        return _path(folder, order).with_suffix(".ended").read_text("utf-8", errors="replace")
    return None
