"""Continuous backups: archives the changes between full backups, and reads them (docs/internals/archive.md)."""
