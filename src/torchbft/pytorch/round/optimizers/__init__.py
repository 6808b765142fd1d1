"""Keep the user's optimizers and schedulers in step with the run."""
