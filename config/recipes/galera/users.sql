-- The user of the health check. It has no password and no privileges, and can log in only from the nodes.
CREATE USER chinthe@'192.168.56.21', chinthe@'192.168.56.22', chinthe@'192.168.56.23';
