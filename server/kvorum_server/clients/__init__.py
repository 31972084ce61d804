"""The services for clients: request and watch streams, logins, backups and load shedding."""
