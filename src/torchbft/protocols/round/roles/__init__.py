"""The sending side: what one peer signs, requests and waits for."""
