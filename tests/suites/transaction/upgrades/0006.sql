-- Added by version 6: how far things have got that events are about.
INSERT INTO {versions} (consumer, entity, version) VALUES (1, <key>, 5);
