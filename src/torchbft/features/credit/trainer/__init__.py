"""The trainer's part in credit and stake: measure what each update is worth."""
