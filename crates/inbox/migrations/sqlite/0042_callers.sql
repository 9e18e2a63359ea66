-- Lets an operator erase one caller's replies.
ALTER TABLE handstamp_results ADD COLUMN caller BLOB;
CREATE INDEX handstamp_results_caller ON handstamp_results (consumer, caller, at);

INSERT INTO handstamp_migrations (version, name) VALUES (42, 'callers');
