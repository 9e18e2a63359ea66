-- No unique key hides a duplicate.
CREATE TABLE purchases (id text NOT NULL);

-- The provider of payments and mails. It acts on every call that it answers with `done` or `lost`.
CREATE SCHEMA provider;
CREATE TABLE provider.calls (id text NOT NULL, answer text NOT NULL);

-- The answers to the successive calls for each id that matches. The last one repeats, and the default is `done`.
CREATE TABLE provider.scripts (pattern text NOT NULL, answers text[] NOT NULL);

CREATE VIEW provider.charges AS SELECT id FROM provider.calls WHERE answer IN ('done', 'lost');

CREATE FUNCTION provider.next_answer(text) RETURNS text LANGUAGE sql AS $$
    SELECT coalesce(min(answers[least(cardinality(answers), 1 + (SELECT count(*) FROM provider.calls WHERE id = $1))]), 'done')
    FROM provider.scripts WHERE $1 LIKE pattern
$$;

CREATE FUNCTION provider.call(text) RETURNS text LANGUAGE sql AS $$
    INSERT INTO provider.calls VALUES ($1, provider.next_answer($1)) RETURNING answer
$$;

CREATE FUNCTION provider.find(text) RETURNS text LANGUAGE sql AS $$
    SELECT CASE WHEN provider.next_answer($1) = 'unavailable' THEN 'unavailable'
                WHEN $1 IN (SELECT id FROM provider.charges) THEN 'done'
                ELSE 'not found' END
$$;
