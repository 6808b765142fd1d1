"""In a process with the stand-in GPU, install its kernels when torch initializes CUDA.

A process that never does so runs as it would without them.
"""

import sys
from importlib.machinery import PathFinder


class AfterTorch:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name != "torch":
            return None
        spec = PathFinder.find_spec(name, path, target)
        run_module = spec.loader.exec_module

        def exec_module(torch):
            run_module(torch)
            import stand_in_kernels

            torch.cuda._lazy_call(stand_in_kernels.install)

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, AfterTorch)
