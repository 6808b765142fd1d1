"""Gas per checkpoint on a local anvil node, for 4, 16 and 64 validators.

Every validator has an account that changes with each checkpoint, and a bare quorum signs. The
figures are the gas used according to the receipts. ``benchmarks/credit.py`` includes them.
"""

import json
from importlib.util import find_spec

from support.arguments import argument_parser

SIZES = (4, 16, 64)


def measure_gas(sizes: tuple[int, ...] = SIZES) -> dict:
    """Return the gas by number of validators and kind of transaction, or why it was skipped."""
    if find_spec("web3") is None:
        return {"skipped": "needs pip install '.[chain]'"}
    from support.local_chain import anvil, find_anvil

    if find_anvil() is None:
        return {"skipped": "needs anvil: run make chain"}
    with anvil() as url:
        return {str(size): _measure(url, size) for size in sizes}


def _measure(url: str, size: int) -> dict[str, int]:
    from eth_keys.datatypes import PrivateKey
    from support.local_chain import address, give_coins, run_of, settlement_of

    from torchbft.features.chain.contract.client import Contract, ContractCall
    from torchbft.features.chain.contract.encoding import Checkpoint, Deployment, sign
    from torchbft.primitives.faults import FaultModel

    keys = {f"m{i:02d}": PrivateKey(bytes([i + 1]) * 32) for i in range(size)}
    run = run_of(keys)
    contract, payer = Contract(Deployment(run), url), keys["m00"]
    give_coins(contract, *keys.values())
    gas = {"deploy": contract.transact(contract.prepare_deployment(), payer)[1]}
    stake = run.stake.minimum
    contract.transact(contract.prepare("fund", units=stake), payer)
    for key in keys.values():
        gas["deposit"] = contract.transact(contract.prepare("deposit", b"", units=stake), key)[1]
    quorum = sorted(keys.values(), key=address)[: FaultModel(size).quorum]
    for number, kind in enumerate(("first_checkpoint", "checkpoint", "validator_change"), 1):
        validators = dict(list(keys.items())[1:]) if kind == "validator_change" else keys
        positions = [(key, stake, number, stake + number) for key in keys.values()]
        checkpoint = Checkpoint.of(settlement_of(number, validators, positions))
        digest = contract.deployment.digest(checkpoint.header)
        call = contract.prepare_anchor(checkpoint, [sign(digest, key) for key in quorum])
        gas[kind] = contract.transact(call, payer)[1]
    own = address(payer)
    gas["withdraw"] = contract.transact(contract.prepare("withdraw", own), payer)[1]
    gas["plain_transfer"] = contract.transact(ContractCall(own, b"", 1), payer)[1]
    return gas


def main() -> None:
    parser = argument_parser(__doc__)
    as_json, report = parser.parse_args().json, measure_gas()
    print(json.dumps(report) if as_json else "\n".join(f"{k}: {v}" for k, v in report.items()))


if __name__ == "__main__":
    main()
