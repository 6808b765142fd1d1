"""Building blocks without torch: ids, keys, digests, wire encoding, errors and the run file."""
