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
            (select xmin from pg_attrdef where adrelid = a.attrelid and adnum = a.attnum and attgenerated <> ''),
            (select string_agg(enumlabel, ',' order by e.oid) from pg_type t, pg_enum e
                where t.oid = atttypid and enumtypid in (t.oid, typelem, typbasetype))), ',' order by attnum)
        from pg_attribute a where attrelid = $1::regclass and attnum > 0),
    (select concat_ws(' ', oid, xmin, (select oid from pg_publication_rel where prpubid = p.oid and prrelid = $1::regclass))
        from pg_publication p where pubname = $2)))
