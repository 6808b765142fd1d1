"""The ``[credit]`` and ``[stake]`` tables, and ``torchbft stake`` without a running node."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from checks import raises
from credit_runs import NAMES, staked_run
from torchbft.cli import stake as command
from torchbft.cli.main import main
from torchbft.features.credit.ledger.claims import is_signed
from torchbft.features.credit.ledger.records import SeatClaim
from torchbft.features.credit.storage import end_order, load_orders, order_result, save_order
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.incentives import Stake
from torchbft.primitives.runspec import Audit, Task, dump_run, load_run, parse_run
from torchbft.primitives.wire import decode
from torchbft.signing.claims import own_claim

ADDRESSES = {name: "0x" + (name.encode() * 20).hex() for name in NAMES}


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"version": 1}, "needs-version-2"),
        ({"stake": Stake(reward=2**48)}, "reward-too-large"),
        ({"stake": Stake(probation_limit=4)}, "probation-limit"),
        ({"audit": Audit(0.1, window=32), "task": Task(name="digits")}, "unbonding-short"),
        ({"stake": Stake(minimum=0)}, "run-file-invalid"),
        ({"stake": Stake(balances={"alice": 5})}, "run-file-invalid"),
        ({"stake": Stake(on_chain=True, balances={"ab" * 32: 5})}, "balances-on-chain"),
        ({"stake": Stake(addresses=ADDRESSES)}, "stake-addresses"),
        ({"stake": Stake(on_chain=True, addresses={"a": ADDRESSES["a"]})}, "stake-addresses"),
        (
            {"stake": Stake(on_chain=True, addresses=ADDRESSES | {"a": ADDRESSES["b"]})},
            "stake-addresses",
        ),
    ],
)
def test_inconsistent_tables_are_rejected_when_the_run_file_is_loaded(fields, code) -> None:
    with raises(ConfigError, code):
        parse_run(dump_run(replace(staked_run(4096), **fields)))


@pytest.fixture
def run_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An open run of the member ``a``, and the keys of a newcomer ``e``."""
    monkeypatch.chdir(tmp_path)
    assert main(["init", "--name", "a", "--private", "--rule", "mean", "--stake"]) == 0
    path = tmp_path / "run.toml"
    path.write_text(path.read_text().replace('admission = "vote"', 'admission = "stake"'))
    assert main(["init", "--name", "e", "--port", "7701"]) == 0
    return path


def test_an_application_is_relayed_as_an_order_that_outlasts_a_stopped_node(run_file: Path) -> None:
    assert main(["stake", "run.toml", "apply", "--name", "e"]) == 0
    assert main(["stake", "run.toml", "relay", "e.seat.toml", "--sponsor", "--name", "a"]) == 0
    assert main(["stake", "run.toml", "set", "0", "--name", "a"]) == 0
    amount, seat = load_orders(run_file.parent / "peers" / "a")
    admit = seat.claim.admit
    assert (amount, seat.sponsored, admit.name, admit.port, admit.validator) == (
        0,
        True,
        "e",
        7701,
        False,
    )


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["set", "1.5"], "invalid-amount"),
        (["set", "9" * 5000], "invalid-amount"),
        (["set"], "usage"),
        (["apply", "--sponsor"], "usage"),
        (["relay", "run.toml"], "invalid-application"),
        (["relay", "e.seat.toml"], "invalid-application"),
    ],
)
def test_bad_orders_are_rejected_and_leave_nothing(run_file, capsys, arguments, code) -> None:
    main(["stake", "run.toml", "apply", "--name", "e"])
    run_file.write_text(run_file.read_text().replace("reward = 1000", "reward = 999"))
    assert main(["stake", "run.toml", *arguments, "--name", "a"]) == 2
    assert f"[{code}]" in capsys.readouterr().err
    assert load_orders(run_file.parent / "peers" / "a") == ()


def test_only_a_newcomer_applies_with_its_deposit(run_file: Path) -> None:
    founder, newcomer = (decode(own_claim(run_file, name, b"x" * 20), SeatClaim) for name in "ae")
    assert (founder.admit, newcomer.admit.name) == (None, "e")
    assert is_signed(newcomer, load_run(run_file).run_id)
    assert not is_signed(replace(newcomer, address=b"y" * 20), load_run(run_file).run_id)


def test_the_answer_to_an_old_order_does_not_remove_a_newer_one(tmp_path: Path) -> None:
    save_order(tmp_path, 5)
    save_order(tmp_path, 6)
    end_order(tmp_path, 5, "")
    assert (load_orders(tmp_path), order_result(tmp_path, 6)) == ((6,), None)
    end_order(tmp_path, 6, "too much")
    assert (load_orders(tmp_path), order_result(tmp_path, 6)) == ((), "too much")


@pytest.mark.parametrize("answers", [True, False])
def test_the_answer_of_a_node_that_exits_right_away_is_read(tmp_path, monkeypatch, answers) -> None:
    def is_in_use(directory: Path) -> bool:
        if answers:
            end_order(directory, 0, "")
        return False

    monkeypatch.setattr(command, "is_in_use", is_in_use)
    monkeypatch.setattr(command, "wake_node", lambda directory: True)
    assert command.submit_order(tmp_path, 0) == answers


def test_a_run_without_credit_has_no_accounts(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(tmp_path)
    main(["init", "--name", "a", "--private", "--rule", "mean"])
    assert (main(["accounts"]), main(["stake", "run.toml", "set", "1"])) == (2, 2)
    errors = capsys.readouterr().err
    assert "[no-accounts]" in errors
    assert "[no-stake]" in errors
