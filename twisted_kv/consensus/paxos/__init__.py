"""Multi-Paxos (Lamport 1998, 2001; Chandra et al. 2007). Start with ``node``; ``dispatch`` routes each message."""
