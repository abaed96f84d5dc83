-- The options and the tables of a publication ($1).
select oid::int8, pubinsert and pubupdate and pubdelete and pubviaroot as has_all_changes,
    to_jsonb(p) ->> 'pubgencols' is not distinct from 's' as has_generated_columns,
    array(select relid::int8 from pg_get_publication_tables(pubname::text)
        -- The fingerprint of a table does not cover the publication of its schema.
        where puballtables or relid in (select prrelid from pg_publication_rel where prpubid = p.oid)) as tables,
    array(select prrelid::int8 from pg_publication_rel where prpubid = p.oid and (prqual is not null or prattrs is not null)) as partial_tables
from pg_publication p where pubname = $1
