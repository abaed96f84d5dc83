-- The operators of equality, the types and the special collations among some OIDs ($1).
select (select coalesce(json_object_agg(oid, oprname), '{}') from pg_operator
        where oid = any($1) and oprname = '=' and (oprcanmerge or oprcanhash)) as operators,
    (select coalesce(json_object_agg(oid, format_type(oid, -1)), '{}') from pg_type where oid = any($1)) as types,
    (select coalesce(json_object_agg(oid, oid::regcollation), '{}') from pg_collation
        where oid = any($1) and collname <> 'default') as collations
