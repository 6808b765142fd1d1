"""The ``[chain]`` table, key files and RPC URLs, and the commands' errors without a chain."""

import json

import pytest
from eth_account import Account
from msgspec import UNSET
from msgspec.structs import replace

import torchbft.features.chain
from chain_runs import FOUNDERS, KEYS, local_chain
from checks import raises
from torchbft.cli.main import main
from torchbft.features.chain.contract import wallet
from torchbft.features.chain.contract.encoding import Deployment
from torchbft.primitives.errors import ConfigError
from torchbft.primitives.incentives import Stake
from torchbft.primitives.runspec import dump_run, parse_run

RUN = local_chain.run_of(FOUNDERS)


@pytest.fixture(autouse=True)
def _clean_environment(monkeypatch):
    monkeypatch.delenv(wallet.PASSWORD_VARIABLE, raising=False)
    monkeypatch.delenv(wallet.RPC_VARIABLE, raising=False)


def test_the_contract_moves_with_any_value_of_the_run_file():
    assert Deployment(parse_run(dump_run(RUN))).address == Deployment(RUN).address
    other = replace(RUN, aggregation=replace(RUN.aggregation, rule="mean"))
    assert Deployment(other).address != Deployment(RUN).address


@pytest.mark.parametrize(
    "changes",
    [
        {"stake": UNSET},
        {"stake": Stake()},
        {"chain": UNSET},
        {"chain": replace(RUN.chain, timeout=RUN.chain.anchor_interval)},
        {"stake": replace(RUN.stake, addresses=RUN.stake.addresses | {"a": "0x" + "00" * 20})},
    ],
)
def test_settings_that_do_not_fit_together_are_rejected(changes):
    with raises(ConfigError, "chain-settings"):
        parse_run(dump_run(replace(RUN, **changes)))


def test_a_new_key_is_a_private_standard_keystore_and_is_never_overwritten(tmp_path):
    path = tmp_path / wallet.KEY_FILE
    key = wallet.create_key(path)
    assert bytes(Account.decrypt(path.read_text(), "")) == key.to_bytes()
    assert path.stat().st_mode & 0o777 == 0o600
    with raises(ConfigError, "key-exists"):
        wallet.create_key(path)
    assert wallet.load_key(path) == key
    path.chmod(0o644)
    with raises(ConfigError, "key-permissions"):
        wallet.load_key(path)


def test_a_keystore_of_another_wallet_needs_its_password(tmp_path, monkeypatch):
    path = tmp_path / wallet.KEY_FILE
    path.write_text(json.dumps(Account.encrypt(KEYS["a"].to_bytes(), "secret", iterations=2)))
    with raises(ConfigError, "wrong-password"):
        wallet.load_key(path)
    monkeypatch.setenv(wallet.PASSWORD_VARIABLE, "secret")
    assert wallet.load_key(path) == KEYS["a"]


@pytest.mark.parametrize("text", ["ab" * 32, "[]", "{}", '{"version": 3, "crypto": {"kdf": "x"}}'])
def test_another_file_is_not_taken_for_a_keystore(tmp_path, text):
    (tmp_path / "file").write_text(text)
    with raises(ConfigError, "key-invalid"):
        wallet.load_key(tmp_path / "file")


def test_only_the_host_of_an_rpc_url_is_shown():
    assert wallet.check_rpc_url("https://me:secret@node.test:8545/key?x") == "node.test:8545"
    assert "1234" not in wallet.check_rpc_url("https://me:1234/x@node.test")
    for url in ("node.test:8545", "ws://node.test", "http://", "http://node.test:port"):
        with raises(ConfigError, "invalid-rpc-url"):
            wallet.check_rpc_url(url)


def test_the_commands_say_what_is_missing(tmp_path, capsys, monkeypatch):
    def error_of(run):
        (tmp_path / "run.toml").write_text(dump_run(run))
        assert main(["chain", "status", str(tmp_path / "run.toml")]) == 2
        return capsys.readouterr().err

    assert "[no-chain]" in error_of(replace(RUN, stake=UNSET, chain=UNSET))
    assert "[not-signed]" in error_of(RUN)
    monkeypatch.setattr(torchbft.features.chain, "find_spec", lambda name: None)
    assert "[web3-missing]" in error_of(RUN)
