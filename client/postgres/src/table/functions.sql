-- The functions among $1 that can return another result for the same arguments.
select oid::regprocedure from pg_proc p where oid = any($1) and not case
    -- A user's function can be replaced, and can read tables although it is declared immutable.
    when oid >= 16384 then provolatile = 'i'
        and exists (select from pg_depend where classid = p.tableoid and objid = p.oid and deptype = 'e')
    -- These built-in functions are stable only because they read settings, such as the fixed time zone.
    else provolatile = 'i' or provolatile = 's' and proname ~ '(?x) ^(date|time|interval_|jsonb?_|ts_match_|concat)
        | to_(char|date|timestamp|number|string|jsonb?|tsvector|tsquery)$
        | ^(extract|overlaps|make_timestamptz|format|anytextcat|textanycat|numeric|money)$'
end
