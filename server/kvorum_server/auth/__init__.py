"""Users, roles, tokens, and the authorization of commands, queries and watches."""
