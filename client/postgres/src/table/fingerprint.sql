-- Changes with each statement that can change the rows of some tables and views ($1) without a message of their publication ($2).
-- They use some functions ($3). The xmin of a catalog row also reveals a change that was taken back.
prepare fingerprint(text[], text, oid[]) as
select concat(string_agg(md5(concat_ws('|',
    (select string_agg(concat_ws(' ', oid, case when relkind <> 'm' then pg_relation_filenode(oid) end, relreplident,
            (select string_agg(xmin::text, ',') from pg_inherits where inhrelid = c.oid),
            relkind = 'r' and relhassubclass,
            case when relkind in ('v', 'm') then (select xmin from pg_rewrite where ev_class = c.oid and rulename = '_RETURN') end,
            -- The stream names the highest published table instead of its partition.
            case when relispartition and oid = relation then (select string_agg(oid::text, ',') from pg_publication_rel
                where prrelid in (select relid from pg_partition_ancestors(relation)) and prrelid <> relation) end,
            (select string_agg(indkey::text || indisreplident, ',' order by indisreplident) from pg_index
                where indrelid = c.oid and (indisprimary or indisreplident))), ',' order by oid)
        from pg_class c
        where oid = any(array(select relid::oid from pg_partition_tree(relation)) || relation)),
    (select string_agg(concat_ws(' ', attname, atttypid, a.xmin,
            (select xmin from pg_attrdef where adrelid = a.attrelid and adnum = a.attnum and attgenerated <> '')), ',' order by attnum)
        from pg_attribute a where attrelid = relation and attnum > 0),
    -- The labels and the attributes of the user-defined types in it.
    (with recursive used(id) as (
            select atttypid from pg_attribute where attrelid = relation
            union
            select unnest((select array(select atttypid from pg_attribute where attrelid = typrelid) || typelem || typbasetype
                from pg_type where oid = id)) from used where id >= 16384)
        select string_agg(concat(array(select enumlabel from pg_enum where enumtypid = id order by oid),
            array(select attname from pg_attribute where attrelid = (select typrelid from pg_type where oid = id) order by attnum)), ',' order by id)
        from used where id >= 16384),
    (select concat_ws(' ', oid, xmin, (select oid from pg_publication_rel where prpubid = p.oid and prrelid = relation))
        from pg_publication p where pubname = $2))), ''),
    (select string_agg(xmin::text, ',' order by oid) from pg_proc where oid = any($3)))
from unnest($1::regclass[]::oid[]) relation
