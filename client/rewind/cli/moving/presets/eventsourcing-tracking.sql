-- The library keeps one row or many for each application that it follows, and one that marks the table's migration.
select application_name, max(notification_id)
from {table}
where application_name <> '__migration__' and notification_id > 0
group by application_name
