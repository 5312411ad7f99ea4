"""Raft (Ongaro & Ousterhout 2014; Ongaro's thesis). Begin with ``node``; ``dispatch`` handles each message."""
