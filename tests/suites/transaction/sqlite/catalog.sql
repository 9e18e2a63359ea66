-- Returns the definition of each object, in the order of the schema file. SQLite quotes the name of a renamed table.
SELECT replace(sql, '"' || tbl_name || '"', tbl_name)
FROM sqlite_schema
WHERE name NOT GLOB 'sqlite_*'
ORDER BY type = 'view', tbl_name, type <> 'table', type, name;
