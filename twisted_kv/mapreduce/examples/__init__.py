"""Example jobs that ``twisted-kv mapreduce`` can run by name. Start with ``word_count``."""
