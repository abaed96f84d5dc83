-- The options and the tables of a publication ($1). This query waits for no lock.
select pubinsert and pubupdate and pubdelete and pubviaroot as has_all_changes,
    to_jsonb(p) ->> 'pubgencols' is not distinct from 's' as has_generated_columns,
    puballtables as has_all_tables, pg_has_role(pubowner, 'usage') as is_own,
    -- The fingerprint of a table does not cover the publication of its schema, so that does not count.
    array(select json_build_object('oid', prrelid::int8, 'name', format('%s.%I', relnamespace::regnamespace, relname),
            'is_partial', prqual is not null or prattrs is not null,
            'lacks_identity', exists (
                with recursive parts(id) as (select prrelid union all
                    select inhrelid from pg_inherits join parts on inhparent = id where t.relkind = 'p')
                select from parts join pg_class c on c.oid = id where relkind = 'r' and case relreplident
                    when 'f' then exists (select from pg_attribute where attrelid = id and attgenerated = 'v')
                    else not exists (select from pg_index where indrelid = id and indimmediate and indisvalid
                        and (relreplident = 'd' and indisprimary or relreplident = 'i' and indisreplident)) end))
        from pg_publication_rel join pg_class t on t.oid = prrelid where prpubid = p.oid) as tables
from pg_publication p where pubname = $1
