"""Runs Lua scripts in child processes. Start with ``processes``; ``sandbox.lua`` limits what a script can access."""
