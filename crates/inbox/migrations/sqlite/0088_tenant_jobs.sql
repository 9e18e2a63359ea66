-- A job's header `tenant` selects its turn, if its handler has tenants.
ALTER TABLE handstamp_consumers ADD COLUMN has_tenants INTEGER NOT NULL DEFAULT 0;

INSERT INTO handstamp_migrations (version, name, oldest_program) VALUES (88, 'tenant_jobs', 74);
