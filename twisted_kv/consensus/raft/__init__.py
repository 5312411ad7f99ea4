"""Raft (Ongaro & Ousterhout 2014; Ongaro's thesis). Start with ``node``; ``dispatch`` routes each message."""
