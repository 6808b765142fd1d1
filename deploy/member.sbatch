#!/bin/bash
# One member as a Slurm job. In the directory with run.toml and peers/, run:
#     sbatch --gpus=1 --mem=32G --time=4:00:00 member.sbatch train.py ARGUMENTS
#SBATCH --job-name=torchbft
# For the script, the node, the consensus engine and one DataLoader worker.
#SBATCH --cpus-per-task=4
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@60

# A minute before the time limit, return to the queue. Slurm then sends SIGTERM.
trap 'scontrol requeue "$SLURM_JOB_ID"; wait' USR1
trap 'torchbft leave --keep-seat 2>/dev/null; wait; exit 143' TERM

python "$@" &
wait $! || exit

# The job's end would kill the node, which still serves the final model to slower members.
trap 'exit 0' USR1
while torchbft status --alive >/dev/null; do sleep 5; done
