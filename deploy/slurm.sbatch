#!/bin/bash
# Trains one site of a swarm, and ends when the members have the version. See docs/training/operations.md#slurm.
#
#   sbatch --ntasks-per-node=2 --gpus-per-node=2 slurm.sbatch DIR python train.py
#   sbatch slurm.sbatch DIR                       # a task, such as a table
#
# After a cancellation or the time limit, the same command continues the training.

#SBATCH --job-name=murmuration
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=4
#SBATCH --time=12:00:00
#SBATCH --open-mode=append
# The daemon gets SIGTERM five minutes before the time limit, so that it can save.
#SBATCH --signal=B:TERM@300

set -eu
device=${1:?name the folder of the device}
shift

# Some releases of Slurm do not pass this option on to srun.
export SRUN_CPUS_PER_TASK=${SLURM_CPUS_PER_TASK:-1}

# The job has one daemon, and srun starts one process of the script for each task.
if [ $# -gt 0 ]; then
    set -- -- srun --kill-on-bad-exit=1 "$@"
fi
exec murmuration run "$device" --until-done "$@"
