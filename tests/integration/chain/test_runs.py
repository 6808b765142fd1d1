"""Runs that settle on anvil: real nodes, their bridges and the ``chain`` commands."""

import json
import socket
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace
from support.local_chain import address, rpc

from chain_runs import FOUNDERS, KEYS, local_chain, signed_by
from membership import all_want
from node_swarm import PATIENT, LocalSwarm, run_swarm
from torchbft.cli.main import main
from torchbft.features.chain.contract import anchoring, wallet
from torchbft.features.chain.contract.client import Contract, checksum
from torchbft.features.chain.contract.encoding import Deployment
from torchbft.features.chain.contract.signatures import save_checkpoints
from torchbft.features.chain.node import bridge
from torchbft.features.credit.ledger.bridge import (
    SeatClaim,
    is_signed,
    next_chain_event,
    settlement,
)
from torchbft.primitives.runspec import dump_run, load_run
from torchbft.primitives.wire import decode
from torchbft.protocols.round.ledger.changes import Remove
from warm_python import warm_python

pytestmark = [pytest.mark.slow, pytest.mark.integration, pytest.mark.xdist_group("features")]


@pytest.fixture
def torchbft(capsys):
    def run(*arguments, code=0):
        assert main([*map(str, arguments), "--json"]) == code, capsys.readouterr().err
        out, err = capsys.readouterr()
        return json.loads(out) if out else err

    return run


def close(contract):
    rpc(contract, "evm_increaseTime", contract.deployment.settings.timeout)
    rpc(contract, "evm_mine")


def test_a_real_run_is_anchored_verified_and_paid_out(url, tmp_path, torchbft):
    script = Path(__file__).with_name("real_run.py")
    subprocess.run([*warm_python(), script, tmp_path, url], check=True, timeout=400)
    run_file = tmp_path / "run.toml"
    run = load_run(run_file)
    contract, names = Contract(Deployment(run), url), [member.name for member in run.members]
    assert contract.status().number > 0, "the nodes anchor by themselves"
    assert torchbft("chain", "deploy", run_file)["transaction"] is None
    torchbft("chain", "anchor", run_file, "--name", names[0])

    verdict, status = (
        torchbft("verify", tmp_path, "--anchor", url),
        torchbft("chain", "status", run_file),
    )
    assert verdict["anchor"]["is_current"]
    assert verdict["anchor"]["root"] == verdict["signed_root"] == status["root"]
    assert (status["state"], status["round"]) == ("final", run.training.rounds - 1)
    assert status["pool"] < 50_000, "rewards were paid"

    close(contract)
    paid = [torchbft("chain", "withdraw", run_file, "--name", name)["amount"] for name in names]
    assert min(paid) >= run.stake.minimum
    assert sum(paid) == 50_000 + 4 * run.stake.minimum
    assert contract.web3.eth.get_balance(checksum(contract.deployment.address)) == 0


def test_training_goes_on_in_an_outage_and_the_contract_catches_up(url, tmp_path, monkeypatch):
    """During the outage a deposit is made, a validator is removed and another one restarts."""
    monkeypatch.setattr(bridge, "POLL_SECONDS", 0.3)
    monkeypatch.setattr(anchoring, "TURN_SECONDS", 0.5)
    monkeypatch.setattr("torchbft.features.chain.contract.client.RPC_SECONDS", 3.0)
    swarm = LocalSwarm(tmp_path, count=5, rounds=100_000, timing=PATIENT, limit=180)
    keys = {name: wallet.create_key(tmp_path / name / wallet.KEY_FILE) for name in swarm.names}
    swarm.run = local_chain.on_chain(swarm.run, keys, confirmations=0)
    contract, (first, *_, last) = Contract(Deployment(swarm.run), url), swarm.names
    staying = swarm.names[:-1]
    local_chain.give_coins(contract, *keys.values())
    contract.transact(contract.prepare_deployment(), keys[first])

    def state():
        return swarm.hosts[first]._machine.application.state

    def use(endpoint):
        for name in swarm.names:
            wallet.save_rpc_url(tmp_path / name, endpoint)

    async def rounds_pass(count):
        target = len(swarm.rounds(first)) + count
        await swarm.until(lambda: len(swarm.rounds(first)) >= target)

    async def story(swarm):
        for name in swarm.names:
            swarm.up(name)
        await rounds_pass(2)
        deposit = contract.prepare("deposit", b"", units=swarm.run.stake.minimum)
        contract.transact(deposit, keys[first])
        all_want(swarm, Remove(last), who=staying)
        await swarm.until(lambda: swarm.phase(last) == "stopped")
        await swarm.down(first)
        swarm.up(first)
        await rounds_pass(2)
        await swarm.until(lambda: "rpc-unreachable" in swarm.notices(first))
        assert (contract.status().number, next_chain_event(state())) == (0, 0)
        reached = settlement(state()).number
        use(url)
        await swarm.until(lambda: next_chain_event(state()) == 1)
        await swarm.until(lambda: "anchored" in swarm.notices(first))
        assert contract.status().number >= reached - 2

    with socket.create_server(("127.0.0.1", 0)) as silent:  # connects, and never answers
        use(f"http://127.0.0.1:{silent.getsockname()[1]}/api-secret")
        run_swarm(swarm, story)
    assert set(contract.validators()) == {address(keys[name]) for name in staying}
    assert "api-secret" not in swarm.notices(first)


def test_a_double_signer_is_slashed_and_a_dead_run_refunds(url, tmp_path, torchbft):
    swarm, run_file = LocalSwarm(tmp_path / "peers"), tmp_path / "run.toml"
    keys = dict(zip(swarm.names, FOUNDERS.values(), strict=True))
    run = local_chain.on_chain(swarm.run, keys)
    for name, key in keys.items():
        run = run.signed(name, swarm.keys[name].identity)
        keystore = wallet.Account.encrypt(key.to_bytes(), "", iterations=2)
        (swarm.folder / name / wallet.KEY_FILE).touch(mode=0o600)
        (swarm.folder / name / wallet.KEY_FILE).write_text(json.dumps(keystore))
    run_file.write_text(dump_run(run))
    contract = Contract(Deployment(run), url)
    local_chain.give_coins(contract, *keys.values())

    def chain(command, name, *arguments, code=0):
        return torchbft("chain", command, run_file, *arguments, "--name", name, code=code)

    assert "[no-rpc-url]" in chain("deposit", "peer-a", code=2)
    assert "[not-deployed]" in chain("deposit", "peer-a", "--rpc", url, code=2)
    chain("deploy", "peer-a")
    assert "[out-of-range]" in chain("deposit", "peer-a", "--amount", 1, code=2)
    foreign = swarm.folder / "peer-b" / wallet.KEY_FILE
    assert "[wrong-chain-key]" in chain("deposit", "peer-a", "--keystore", foreign, code=2)
    for name in ("peer-a", "peer-c"):
        chain("deposit", name, "--rpc", url)
    torchbft("init", run_file, "--name", "new")
    newcomer = chain("key", "new")["address"]
    rpc(contract, "anvil_setBalance", newcomer, hex(10**18))
    chain("deposit", "new", "--rpc", url)
    claim = decode(contract.read("messages", 2)[-1], SeatClaim)
    assert is_signed(claim, run.run_id)
    assert checksum(claim.address) == newcomer
    honest = local_chain.settlement_of(1, keys)
    forged = replace(honest, model_root=bytes(32))
    save_checkpoints(swarm.folder / "peer-a", run.run_id, signed_by(contract.deployment, [honest]))
    save_checkpoints(tmp_path, run.run_id, signed_by(contract.deployment, [forged], "c"))
    assert list(chain("slash", "peer-a", tmp_path)["slashed"]) == [checksum(address(KEYS["c"]))]
    assert chain("withdraw", "peer-a")["amount"] == 0

    close(contract)
    recipient = checksum(b"\x42" * 20)
    assert "[invalid-address]" in chain("withdraw", "peer-a", "--to", recipient[:-1], code=2)
    assert chain("withdraw", "peer-a", "--to", recipient)["amount"] == 11_000
    assert contract.web3.eth.get_balance(recipient) == 11_000 * run.chain.unit_wei
    assert chain("withdraw", "peer-c")["amount"] == 0
