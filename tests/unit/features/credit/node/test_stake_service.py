"""The node's answers to stake orders, on ledger states from the simulator."""

from types import SimpleNamespace

from credit_runs import in_round, play, staked_run
from torchbft.features.credit.interface import SetStakeOrders
from torchbft.features.credit.ledger.claims import Seat
from torchbft.features.credit.node.stake import StakeService
from torchbft.features.credit.simulator.part import Stakes, application_of
from torchbft.features.credit.storage import load_orders, order_result, save_order
from torchbft.sim.round.harness import RoundHarness, identity_of


def test_the_order_to_leave_is_answered_by_the_block_that_removes_the_member(tmp_path):
    run = staked_run(12, admission="stake", balances={identity_of("e").public.hex(): 10_000})
    harness, fed = RoundHarness(run, joiners=["e"]), []
    node = SimpleNamespace(me="e", folder=tmp_path, effects=SimpleNamespace(feed=fed.append))
    node.notice = lambda _: None
    service = StakeService(node)

    def result_once(condition):
        node.state = play(harness, condition).state
        service.on_block(None)
        return order_result(tmp_path, 0)

    save_order(tmp_path, 0)
    assert result_once(in_round(harness, 0)) is None
    harness.part(Stakes).order("a", Seat(application_of(run, "e"), sponsored=False))
    assert result_once(in_round(harness, 4)) is None
    harness.part(Stakes).order("e", 0)
    assert result_once(lambda: harness.state.member("e").left) == ""
    # An order that stayed open would make the member leave again if it returned.
    assert (load_orders(tmp_path), fed) == ((), [SetStakeOrders(())])
