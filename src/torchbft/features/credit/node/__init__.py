"""The node's services for credit and stake."""
