#!/bin/bash
# Runs workers for the duration of an allocation: sbatch --array=1-8 workers.sbatch HOST TOKEN-FILE
#SBATCH --job-name=evoring-worker
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=4
#SBATCH --time=04:00:00
#SBATCH --output=evoring-worker-%j.txt
# Stop a minute before the time limit, so that running work is released and resumes on other workers.
#SBATCH --signal=B:TERM@60
state=$(mktemp -d)
trap 'rm -rf "$state"' EXIT
evoring join "$1" --token "$2" --slots "${SLURM_CPUS_PER_TASK:-1}" --name "slurm-$SLURM_JOB_ID" --dir "$state/machine" --logs &
trap 'kill -TERM %1' TERM
wait %1
wait %1
