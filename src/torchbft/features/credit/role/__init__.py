"""What a peer signs for credit and stake."""
