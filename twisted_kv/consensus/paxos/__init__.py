"""Multi-Paxos (Lamport 1998, 2001; Chandra et al. 2007). Begin with ``node``; ``dispatch`` handles each message."""
