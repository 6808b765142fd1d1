"""The remote signer that holds a validator's voting key."""
