site_name: torchbft
site_dir: build/site
use_directory_urls: false  # so that the site opens from the file system
exclude_docs: tools/
theme:
  name: material
  font: false
  features: [navigation.sections, content.code.copy]
markdown_extensions:
  - pymdownx.superfences
  - toc:
      permalink: true
validation:
  omitted_files: warn
  anchors: warn
nav:
  - index.md
  - Tutorials:
      - tutorials/first-run.md
      - tutorials/your-own-model.md
      - tutorials/multi-machine.md
  - Guides:
      - guides/training-loop.md
      - guides/integrations.md
      - guides/finetuning.md
      - guides/choosing-a-rule.md
      - guides/compression.md
      - guides/gossip.md
      - guides/audits.md
      - guides/ddp-backend.md
      - guides/inference.md
      - guides/membership.md
      - guides/stake.md
      - guides/run-file-by-hand.md
      - guides/cometbft.md
      - guides/chain.md
      - guides/storage.md
      - guides/monitoring.md
      - guides/troubleshooting.md
  - Reference:
      - reference/python-api.md
      - reference/run-file.md
      - reference/cli.md
      - reference/errors.md
      - reference/rules.md
      - reference/attacks.md
      - reference/exact.md
      - reference/peer-directory.md
      - reference/trace-and-metrics.md
      - reference/platforms.md
      - reference/glossary.md
  - Protocol:
      - protocol/threat-model.md
      - protocol/round.md
      - protocol/credit.md
      - protocol/compression.md
      - protocol/audits.md
      - protocol/invitations.md
      - protocol/gossip.md
      - protocol/pbft.md
      - protocol/collectives.md
      - protocol/tensor-parallel.md
      - protocol/chain.md
      - protocol/wire-and-versioning.md
  - benchmarks.md
  - Design decisions:
      - decisions/0001-embedded-ledger.md
      - decisions/0002-round-reading.md
      - decisions/0003-square-roots.md
      - decisions/0004-epochs.md
      - decisions/0005-kernels.md
      - decisions/0006-default-rule.md
      - decisions/0007-batchnorm-moments.md
      - decisions/0008-cometbft-verified-offline.md
      - decisions/0009-generated-messages.md
      - decisions/0010-payload-encryption.md
      - decisions/0011-tensor-parallel-checks.md
