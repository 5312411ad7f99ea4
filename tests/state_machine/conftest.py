"""Lets small shards be stored in parts, as large ones are."""
