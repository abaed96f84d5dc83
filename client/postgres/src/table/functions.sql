-- Some functions ($1) and those that they call. A pure one always returns the same result for the same arguments.
with recursive functions as not materialized (
    select p.oid, lower(proname) as word, is_own,
        case when is_own then lower(coalesce(pg_get_function_sqlbody(p.oid), prosrc)) end as body,
        case when is_own then provolatile = 'i' and (prokind = 'a' or lanname in ('sql', 'plpgsql'))
            when p.oid >= 16384 then provolatile = 'i' or proname = 'unaccent'
            -- These built-in functions are stable only because they read settings, such as the fixed time zone.
            else provolatile = 'i' or provolatile = 's' and proname ~ '(?x) ^(date|time|interval_|jsonb?_|ts_match_|concat)
                | to_(char|date|timestamp|number|string|jsonb?|tsvector|tsquery)$
                | ^(extract|overlaps|make_timestamptz|format|anytextcat|textanycat|numeric|money|quote_literal)$'
        end as seems_pure
    from pg_proc p join pg_language l on l.oid = prolang, lateral (select p.oid >= 16384
        and not exists (select from pg_depend where classid = p.tableoid and objid = p.oid and deptype = 'e') as is_own) origin
), called(oid) as (
    select unnest($1::oid[])
    union
    select callee from called join functions caller using (oid), lateral (
        select unnest(array[aggtransfn, aggfinalfn]::oid[]) from pg_aggregate where aggfnoid = caller.oid
        union all
        -- A body is a text, so only the names in it are known.
        select oid from functions f where word = any(array(select (regexp_matches(caller.body, '(\w+)"?\s*\(', 'g'))[1]))
            and (oid >= 16384 or not exists (select from functions where word = f.word and seems_pure))
    ) calls(callee) where caller.is_own
)
-- A user's function can read tables although it is declared immutable.
select oid::int8, oid::regprocedure::text as name, is_own, seems_pure and not coalesce(
    body ~ '\m(execute|current_\w+|localtime|localtimestamp|session_user|now|today|tomorrow|yesterday)\M|\mage\s*\('
        or body ~ '\m(from|table)\M' and exists (select from pg_class where relkind in ('r', 'p', 'v', 'm', 'f', 'S')
            and (lower(relname) = any(regexp_split_to_array(body, '\W+')) or relname ~ '\W' and strpos(body, lower(relname)) > 0)),
    false) as is_pure
from called join functions using (oid) order by oid
