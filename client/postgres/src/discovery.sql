-- The tables of a schema ($1), without the partitions of its own tables.
select format('%s.%I', relnamespace::regnamespace, relname) as name, relname as short_name,
    exists (select from pg_depend where classid = c.tableoid and objid = c.oid and deptype = 'e') as is_in_extension,
    concat(xmin, array(select xmin::text from pg_index where indrelid = c.oid),
        array(select oid from pg_publication_rel where prrelid = c.oid)) as version
from pg_class c
where relnamespace = to_regnamespace($1) and relkind in ('r', 'p', 'f') and not (relispartition and exists (
    select from pg_inherits join pg_class parent on parent.oid = inhparent
    where inhrelid = c.oid and parent.relnamespace = c.relnamespace))
order by relname
