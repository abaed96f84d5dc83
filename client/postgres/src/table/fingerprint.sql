-- Changes with each statement that can change the rows of a table ($1) without a message of its publication ($2).
-- The xmin of a catalog row also reveals a change that was taken back.
prepare fingerprint(text, text) as
select md5(concat_ws('|',
    (select string_agg(concat_ws(' ', oid, pg_relation_filenode(oid), relreplident,
            (select string_agg(xmin::text, ',') from pg_inherits where inhrelid = c.oid),
            relkind = 'r' and relhassubclass,
            (select string_agg(indkey::text || indisreplident, ',' order by indisreplident) from pg_index
                where indrelid = c.oid and (indisprimary or indisreplident))), ',' order by oid)
        from pg_class c
        where oid = any(array(select relid::oid from pg_partition_tree($1::regclass)) || $1::regclass::oid)),
    (select string_agg(concat_ws(' ', attname, atttypid, a.xmin,
            (select xmin from pg_attrdef where adrelid = a.attrelid and adnum = a.attnum and attgenerated <> '')), ',' order by attnum)
        from pg_attribute a where attrelid = $1::regclass and attnum > 0),
    -- The labels and the attributes of the user-defined types in it.
    (with recursive used(id) as (
            select atttypid from pg_attribute where attrelid = $1::regclass
            union
            select unnest((select array(select atttypid from pg_attribute where attrelid = typrelid) || typelem || typbasetype
                from pg_type where oid = id)) from used where id >= 16384)
        select string_agg(concat(array(select enumlabel from pg_enum where enumtypid = id order by oid),
            array(select attname from pg_attribute where attrelid = (select typrelid from pg_type where oid = id) order by attnum)), ',' order by id)
        from used where id >= 16384),
    (select concat_ws(' ', oid, xmin, (select oid from pg_publication_rel where prpubid = p.oid and prrelid = $1::regclass))
        from pg_publication p where pubname = $2)))
