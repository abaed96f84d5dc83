-- The columns of a table ($1), with the types below their domains and arrays.
with recursive layers as (
    select attnum, atttypid as type_id, atttypmod as modifier, false as is_array, 0 as depth
    from pg_attribute where attrelid = $1 and attnum > 0 and not attisdropped
    union all
    select attnum, case typtype when 'd' then typbasetype else typelem end, greatest(modifier, typtypmod),
        is_array or typtype <> 'd', depth + 1
    from layers join pg_type on oid = type_id where typtype = 'd' or typcategory = 'A' and typelem <> 0
)
select distinct on (attnum) attname as name, format_type(type_id, -1) || case when is_array then '[]' else '' end as sql_type, is_array,
    case typtype when 'e' then 'enum' else typname end as type_name, greatest(modifier, 0) as dims,
    has_column_privilege(attrelid, attnum, 'select') as is_readable,
    (select pg_get_expr(adbin, adrelid) from pg_attrdef where adrelid = attrelid and adnum = attnum and attgenerated <> '') as generation
from layers join pg_type on oid = type_id join pg_attribute using (attnum)
where attrelid = $1 order by attnum, depth desc
