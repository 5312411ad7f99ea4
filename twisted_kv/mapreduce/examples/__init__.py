"""Jobs that ``twisted-kv mapreduce`` knows by name."""
