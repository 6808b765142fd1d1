"""A metric's name decides its direction only if it leaves no doubt."""

import pytest

from torchbft.primitives.metric_names import known_mode

NAMES = {
    "min": "loss hd95 val/brier logloss log_loss mape ece dice_loss eval_loss error_rate val_WER",
    "max": "accuracy val_acc eval/macro_f1 f1_score top5_accuracy recall@10 roc_auc rougeL reward",
    "auto": "score top1 recall_at_1_fpr fpr_at_95_recall neg_log_loss 1-dice -loss 1/loss 100-acc"
    " loss_reduction accuracy_drop delta_loss f1_std inverse_perplexity",
}


@pytest.mark.parametrize(
    ("name", "mode"), [(name, mode) for mode in NAMES for name in NAMES[mode].split()]
)
def test_a_name_gives_its_mode_or_none(name, mode):
    assert known_mode(name) == mode


@pytest.mark.parametrize("mode", ["min", "max"])
def test_a_given_mode_overrides_the_name(mode):
    assert known_mode("loss", mode) == known_mode("top1", mode) == mode
