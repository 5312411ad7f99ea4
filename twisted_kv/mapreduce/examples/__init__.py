"""Example jobs that ``twisted-kv mapreduce`` can run by name."""
