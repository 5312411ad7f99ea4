"""Runs Lua scripts in child processes. Begin with ``processes``; ``sandbox.lua`` decides what a script can reach."""
