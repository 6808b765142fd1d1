"""The compression benchmark measures what it claims, and resumes after an interruption."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import codec_encoding
import codec_training
import compression
import pytest
import torch
from text_models import MODELS, VOCABULARY

needs_bible = pytest.mark.skipif(not shutil.which("bible"), reason="needs Debian's bible-kjv")


@pytest.mark.parametrize("name", MODELS)
def test_a_members_loss_does_not_depend_on_the_other_members(name: str) -> None:
    model, generator = MODELS[name], torch.Generator().manual_seed(0)
    weights_ND = torch.stack([model.initial_weights(generator) for _ in range(3)])
    text_NBT = torch.randint(VOCABULARY, (3, 4, model.context + 1), generator=generator)
    alone = [model.losses(weights_ND[[i]], text_NBT[[i]]) for i in range(3)]
    torch.testing.assert_close(model.losses(weights_ND, text_NBT), torch.cat(alone))


def test_the_gpt_does_not_see_later_characters() -> None:
    model, generator = MODELS["gpt"], torch.Generator().manual_seed(0)
    matrices = [torch.randn(1, *shape, generator=generator) / 8 for shape in model.shapes]
    text_NBT = torch.zeros(1, 1, model.context + 1, dtype=torch.int64)
    before = model.predict(matrices, text_NBT)[0]
    text_NBT[..., 5] = 1
    changed = (model.predict(matrices, text_NBT)[0] != before).any(dim=2)[0]
    assert changed.tolist() == [position >= 5 for position in range(model.context)]


def test_the_torch_reference_moves_the_largest_values_out_of_the_residual() -> None:
    update_D = torch.randn(2 * 4096, generator=torch.Generator().manual_seed(0))
    residual_D = torch.zeros_like(update_D)
    indices, bins, levels = codec_encoding.encode_with_torch(update_D, residual_D)
    largest = update_D.view(2, -1).abs().argsort(descending=True)[:, :64]
    assert torch.equal(indices.sort().values, largest.sort().values)
    sent_D = torch.zeros(2, 4096).scatter_(1, indices, levels[bins.long()]).flatten()
    torch.testing.assert_close(sent_D + residual_D, update_D)
    assert residual_D.norm() < update_D.norm()


@pytest.mark.slow
@needs_bible
def test_a_study_reports_every_cell_and_resumes_without_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    schemes = tuple(compression.SCHEMES)
    study = compression.Study("mlp", 12, False, 2, schemes, ("none", "focus"), 1)
    monkeypatch.setattr(compression, "STUDIES", {"tiny": study})
    monkeypatch.setattr(torch, "set_num_threads", lambda count: None)
    arguments = ["--studies", "tiny", "--out", str(tmp_path)]
    assert compression.main([*arguments, "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    rows = {(row["scheme"], row["attack"]): row for row in report["studies"]["tiny"]}
    assert len(rows) == 2 * len(schemes)
    assert all(row["loss"] < row["curve"][0]["loss"] for row in rows.values())
    assert rows["mask", "none"]["compression_ratio"] > 150
    drift = {scheme: rows[scheme, "none"]["drift"] for scheme in schemes}
    assert drift["dense"] == pytest.approx(0.0, abs=1e-6)
    assert drift["sparseloco"] < drift["topk-no-feedback"]
    assert Path(report["plots"][0]).stat().st_size > 0

    monkeypatch.setattr(codec_training.HonestMembers, "train_round", None)
    assert compression.main(arguments) == 0
    assert f"{rows['mask', 'focus']['loss']:.3f}" in capsys.readouterr().out
