-- The columns and the indexes of some tables and views ($1).
select c.oid::int8, format('%s.%I', relnamespace::regnamespace, relname) as name,
    row_security_active(c.oid) as has_hidden_rows,
    (select coalesce(sum(pg_relation_size(relid)), 0)::int8 from unnest(parts) relid) as bytes,
    array(select json_build_object('name', attname, 'is_required', attnotnull, 'collation', attcollation::int8,
            'is_readable', has_column_privilege(attrelid, attnum, 'select'))
        from pg_attribute where attrelid = c.oid and attnum > 0 order by attnum) as columns,
    array(select json_build_object('is_unique', indisunique and indrelid = c.oid,
            'is_key', (indisprimary or indisreplident) and indrelid = c.oid,
            'columns', array(select coalesce(attname, '') from generate_series(0, indnkeyatts - 1) n
                left join pg_attribute on attrelid = indrelid and attnum = indkey[n] order by n))
        from pg_index where indrelid = any(parts) and indisvalid and indpred is null order by indisprimary desc) as indexes
from pg_class c, lateral (select array(select relid::oid from pg_partition_tree(c.oid)) || c.oid as parts) tree
where c.oid = any($1)
