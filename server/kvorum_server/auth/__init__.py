"""Users, roles, tokens, permission checks, limits on logins and users, and audit records."""
