"""Run a node as a standalone process. See ``torchbft.node.launch.main`` for the arguments."""

import gc
import sys

from torchbft.node.exits import EXIT_REJECTED, configure_logging, log_error
from torchbft.node.launch import main
from torchbft.primitives.errors import TorchbftError

if __name__ == "__main__":
    configure_logging()
    try:
        sys.exit(main(sys.argv[1:]))
    except TorchbftError as error:
        log_error(error)
        sys.exit(EXIT_REJECTED)
    finally:
        gc.freeze()  # or the trainer waits a second longer, while Python collects torch's objects
