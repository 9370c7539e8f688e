"""TCP messaging between clients and the server: pure framing and resend logic, connections, and the listener."""
