"""Authentication, authorization, login throttling and request rate limits, shared by a server's four listeners.

Start with ``control``. A server has one AccessControl, which its listeners share. ``broker`` and ``roles`` apply it to
Perspective Broker, and need the ``tls`` extra. A user's permissions for keys are checked when a command is applied
(state_machine/users).
"""
