-- Returns the definition of each object, in the order of the schema file.
-- The statements run in one implicit transaction, so the settings also apply behind a pooler.
SET LOCAL search_path = pg_catalog;
SET LOCAL TimeZone = 'UTC';
SET LOCAL DateStyle = 'ISO';
SET LOCAL IntervalStyle = 'postgres';
SET LOCAL quote_all_identifiers = off;

WITH relations AS (
    SELECT * FROM pg_class WHERE relnamespace = 'handstamp'::regnamespace
), table_elements (relation, place, definition) AS (
    SELECT attrelid, attnum, concat_ws(' ',
        quote_ident(attname),
        replace(format_type(atttypid, atttypmod), 'timestamp with time zone', 'timestamptz'),
        'COLLATE ' || nullif(attcollation, typcollation)::regcollation,
        CASE WHEN attnotnull THEN 'NOT NULL' END,
        CASE attgenerated
            WHEN '' THEN 'DEFAULT ' || pg_get_expr(adbin, adrelid, true)
            ELSE 'GENERATED ALWAYS AS (' || pg_get_expr(adbin, adrelid, true) || ') STORED'
        END,
        'GENERATED ' || CASE attidentity WHEN 'a' THEN 'ALWAYS' WHEN 'd' THEN 'BY DEFAULT' END || ' AS IDENTITY',
        (SELECT '(START WITH ' || nullif(seqstart, 1) || ')' FROM pg_sequence
         WHERE seqrelid = pg_get_serial_sequence(attrelid::regclass::text, attname)::regclass))
    FROM pg_attribute
    JOIN pg_type ON pg_type.oid = atttypid
    LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    WHERE attrelid IN (SELECT oid FROM relations) AND attnum > 0 AND NOT attisdropped
    UNION ALL
    -- Constraints follow the columns. Only PostgreSQL 18 lists NOT NULL among them.
    SELECT conrelid, CASE contype WHEN 'p' THEN 10000 ELSE 10001 END, pg_get_constraintdef(oid, true)
    FROM pg_constraint WHERE contype NOT IN ('n', 't')
), objects (section, parent, place, name, definition) AS (
    SELECT 1, relname, 1, relname, concat(
        'CREATE TABLE ', oid::regclass, ' (',
        (SELECT string_agg(definition, ', ' ORDER BY place, definition COLLATE "C")
         FROM table_elements WHERE relation = relations.oid),
        ')', ' PARTITION BY ' || pg_get_partkeydef(oid), ' WITH (' || array_to_string(reloptions, ', ') || ')')
    FROM relations WHERE relkind IN ('r', 'p')
    UNION ALL
    SELECT 1, t.relname, 2, i.relname, replace(replace(replace(
        regexp_replace(pg_get_indexdef(indexrelid, 0, true), '\s+', ' ', 'g'),
        ' USING btree ', E'\n    '), ' ( CASE ', E'\n     (CASE '), ' WHERE ', E'\n    WHERE ')
    FROM pg_index JOIN relations t ON t.oid = indrelid JOIN relations i ON i.oid = indexrelid
    WHERE NOT EXISTS (SELECT FROM pg_constraint WHERE conindid = indexrelid AND contype <> 'f')
    UNION ALL
    SELECT 1, relname, 3, tgname, pg_get_triggerdef(pg_trigger.oid, true)
    FROM pg_trigger JOIN relations ON relations.oid = tgrelid WHERE NOT tgisinternal
    UNION ALL
    -- PostgreSQL 15 also puts parentheses around a concatenation before IN.
    SELECT 2, relname, 1, relname, format(E'CREATE VIEW %s AS\n%s', oid::regclass, regexp_replace(
        rtrim(pg_get_viewdef(oid, true), ';'), '\((\([^()]*\) \|\| [\w.]+)\) IN ', '\1 IN ', 'g'))
    FROM relations WHERE relkind = 'v'
    UNION ALL
    -- A long signature gets one line per parameter.
    SELECT 3, proname, 1, proname, replace(
        rtrim(pg_get_functiondef(oid), E'\n'),
        '(' || parameters || ')',
        '(' || CASE WHEN length(parameters) > 60 THEN E'\n    ' || replace(parameters, ', ', E',\n    ') || E'\n'
                    ELSE parameters END || ')')
    FROM pg_proc, pg_get_function_arguments(oid) AS parameters WHERE pronamespace = 'handstamp'::regnamespace
)
SELECT definition FROM objects ORDER BY section, parent COLLATE "C", place, name COLLATE "C", definition COLLATE "C";
