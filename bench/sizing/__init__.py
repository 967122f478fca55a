"""What a fleet with TLS, logins and persistent sessions costs one node."""
